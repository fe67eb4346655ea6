from django.db import migrations, models

import syzygy.operations


class Migration(migrations.Migration):
    dependencies = [
        ("shop", "0003_drop_db_default_size"),
    ]

    operations = [
        syzygy.operations.PreRemoveField(
            model_name="book",
            name="pages",
            field=models.IntegerField(default=7),
        ),
    ]
