from django.db import migrations, models

import syzygy.operations


class Migration(migrations.Migration):
    dependencies = [
        ("shop", "0001_step"),
    ]

    operations = [
        syzygy.operations.AddField(
            model_name="book",
            name="size",
            field=models.IntegerField(default=42),
        ),
    ]
