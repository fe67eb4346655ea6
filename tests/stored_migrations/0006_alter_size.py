from django.db import migrations, models

import syzygy.constants
import syzygy.operations


class Migration(migrations.Migration):
    dependencies = [
        ("shop", "0005_remove_pages"),
    ]

    operations = [
        syzygy.operations.AlterField(
            model_name="book",
            name="size",
            field=models.BigIntegerField(default=42),
            stage=syzygy.constants.Stage["PRE_DEPLOY"],
        ),
    ]
