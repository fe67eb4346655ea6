from django.db import migrations, models

KEY = models.BigAutoField(
    auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
)


class Migration(migrations.Migration):
    initial = True
    dependencies = []
    operations = [
        migrations.CreateModel(
            name="Customer",
            fields=[
                ("id", KEY),
                ("name", models.CharField(max_length=100)),
                ("phone", models.CharField(max_length=20)),
            ],
        ),
        migrations.CreateModel(
            name="Product",
            fields=[
                ("id", KEY),
                ("name", models.CharField(max_length=100)),
                ("price", models.IntegerField()),
            ],
        ),
        migrations.CreateModel(
            name="Order",
            fields=[
                ("id", KEY),
                ("customer", models.ForeignKey("shop.Customer", models.CASCADE)),
                ("product", models.ForeignKey("shop.Product", models.CASCADE)),
                ("quantity", models.IntegerField(default=1)),
            ],
        ),
    ]
