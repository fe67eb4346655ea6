from django.db import migrations


class Migration(migrations.Migration):
    dependencies = [
        ("shop", "0004_set_db_default_pages"),
    ]

    operations = [
        migrations.RemoveField(
            model_name="book",
            name="pages",
        ),
    ]
