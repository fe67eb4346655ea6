from django.db import migrations

import syzygy.constants
import syzygy.operations


class Migration(migrations.Migration):
    dependencies = [
        ("shop", "0006_alter_size"),
    ]

    operations = [
        syzygy.operations.RenameField(
            model_name="book",
            old_name="size",
            new_name="weight",
            stage=syzygy.constants.Stage["POST_DEPLOY"],
        ),
    ]
