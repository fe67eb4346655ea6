from django.db import migrations

import syzygy.constants
import syzygy.operations


class Migration(migrations.Migration):
    dependencies = [
        ("shop", "0007_rename_size"),
    ]

    operations = [
        syzygy.operations.RenameModel(
            old_name="Book",
            new_name="Volume",
            stage=syzygy.constants.Stage["POST_DEPLOY"],
        ),
    ]
