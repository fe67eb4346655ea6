from django.db import migrations, models

import syzygy.operations


class Migration(migrations.Migration):
    dependencies = [
        ("shop", "0002_add_size"),
    ]

    operations = [
        syzygy.operations.PostAddField(
            model_name="book",
            name="size",
            field=models.IntegerField(default=42),
        ),
    ]
