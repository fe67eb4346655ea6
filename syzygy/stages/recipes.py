"""What Syzygy says about data migrations.

Whether one is right depends on what both releases write, which no file shows. So a
message only states facts, and leaves the choice of a recipe to the author. The recipes
summarize ``docs/data-migrations.rst``, whose code the tests deploy.
"""

EXPLAIN_RECIPES = "check_migrations --explain recipes"
CHOOSE_RECIPE = f'Choose the recipe for its purpose from "{EXPLAIN_RECIPES}".'
EFFECTS_OF_STAGES = (
    "Before the rollout, a data migration misses what the old release writes later. "
    "After the rollout, it can overwrite what the new release has written."
)
# The price of running a post-deploy data migration before the rollout.
ROWS_ARE_MISSED = (
    "The data migration misses what the old release writes later. Those rows stay NULL "
    "or stale."
)
# It belongs to any advice that spans releases, unless a refusal enforces the order.
KEEP_RELEASES_APART = (
    "Nothing enforces that order, unless you add a RequiredStop: see "
    f'"{EXPLAIN_RECIPES}".'
)
# It belongs to any advice that takes a data migration out of a schema change's lock.
RISK_WITHOUT_LOCK = (
    "The lock is what keeps save() safe: without it, a data migration may miss or "
    f"overwrite what clients write.\n{CHOOSE_RECIPE}"
)

RECIPES = """\
Recipes for data migrations. The conditions are part of each recipe.

Each number is a file, and the files of a recipe go out together, unless it names
releases. atomic and stage are attributes of the class Migration.
Import Stage from syzygy, and Backfill, ConvertFields and RequiredStop from
syzygy.operations.
A Backfill runs after the rollout, and its file needs atomic = False.
It takes an expression on one row, or from_row=function. It has to be idempotent, and
can't keep a counter in memory, which would start again after an interruption.
Whatever a release's save() has to do, its update() and bulk_create() have to do too.
Give a RunPython the reverse RunPython.noop, unless its recipe has one.
Each query and transaction of a RunPython names the database that is being migrated:
      alias = schema_editor.connection.alias
      products = apps.get_model("shop.Product").objects.using(alias)
A save() that writes to two models names the database of its row in the same way:
      using = using or router.db_for_write(Product, instance=self)
      with transaction.atomic(using):

Seed: create a fixed set of rows. It isn't for a row for each existing row.
  1. A RunPython with get_or_create(), by a field that clients don't change. Declare:
      stage = Stage.PRE_DEPLOY

A row for each row: give each existing row a related one, such as a user's profile.
  1. The new model, with a OneToOneField.
  2. A RunPython. Its file has atomic = False and stage = Stage.POST_DEPLOY:
      stocks = apps.get_model("shop.Stock").objects.using(alias)
      no_key = schema_editor.connection.vendor == "postgresql"
      locking = products.select_for_update(no_key=no_key)
      for pk in products.filter(stock=None).values_list("pk", flat=True):
          with transaction.atomic(alias):
              for product in locking.filter(pk=pk):
                  stocks.get_or_create(product=product)
  A million rows take about two hours, and longer over a network.
  The new release calls get_or_create() whenever it saves a product or uses its stock.
  For Django's User, a receiver of post_save takes the place of save().
  Until "migrate" has run, its joins miss the products that have no stock yet.

Mark: flag the old release's rows.
  1.  AddField("product", "is_old", BooleanField(default=True))
  2.  AlterField("product", "is_old", BooleanField(default=False))
      stage = Stage.POST_DEPLOY
  Don't use db_default, and don't combine the files before they are deployed.

Initialize: give a first value to a new field, which then lives on its own.
  1.  AddField("product", "position", IntegerField(null=True))
  2.  Backfill("product", "position", F("id"))
  3.  AlterField("product", "position", IntegerField())
  The AddField has no default. The new release never means NULL as a value, copes with
  None, and fills it in save().
  auto_now and auto_now_add act as a default, so only the AlterField has them.
  If makemigrations asks about the NULLs for file 3, choose "Ignore for now".

Derive: compute a field from others that stay. A third file may require it.
  1.  AddField("product", "cents", IntegerField(null=True))
  2.  Backfill("product", "cents", F("price") * 100, where=Q())
  The new release computes the field in every save(), even if the source is unchanged,
  and copes with a missing or stale value. If update_fields has the source, as with
  update_or_create(), save() adds the field. A count is computed for each change of the
  counted rows.

Rewrite: replace values, such as a choice. Another unit or meaning is a move.
  1.  Backfill("product", "status", "open", where=Q(status="draft"))
  An AlterField for the choices belongs in an earlier file.
  Both releases read both forms, so deploy the code that reads them one release earlier,
  and put a required stop between the two.
  The new release's save() writes the new form, even if it has loaded the old one.

Move: copy values, and drop their source. If SQL on one row computes both directions:
  1.  AddField("product", "cents", IntegerField(null=True))
      ConvertFields("product", {"cents": F("price") * 100}, {"price": F("cents") / 100})
      RemoveField("product", "price")
  The new field allows NULL only if the old one does.

Move in three releases: any other move. Finish each rollout with "migrate".
  Release 1 uses the old field, and adds and derives the new one, as in "Derive".
  Release 2 uses the new field, and derives the old one from it. An old foreign key gets
  null=True and SET_NULL, or it would cascade from a stale value in the next rollout.
  1.  RequiredStop()
  2.  RunSQL("", "UPDATE shop_product SET price = cents / 100")
      stage = Stage.POST_DEPLOY
  The next stop waits for file 2, so keep that file even without an operation. Without
  a reverse that copies back, rolling back from release 3 to 1 loses all values.
  Release 3 removes the old field. Until then, write only values that both can hold.
  1.  RequiredStop()
  2.  RemoveField("product", "price")

Move to another model: the same three releases, with the same stops.
  In release 1, the Backfill becomes a RunPython. Its file has atomic = False and
  stage = Stage.POST_DEPLOY:
      offers = apps.get_model("shop.Offer").objects.using(alias)
      for pk in products.values_list("pk", flat=True):
          with transaction.atomic(alias):
              for product in products.select_for_update().filter(pk=pk):
                  values = {"price": product.price}
                  offers.update_or_create(product=product, defaults=values)
  Its save() loads the saved row in its transaction, and makes the same call, never
  get_or_create(). For a many-to-many field, that call is set(), and never add():
      product.tags.set([product.tag] if product.tag else [])
  Release 2 reads the new model, and writes both in one transaction. Its reverse is:
      UPDATE shop_product
      SET price = (SELECT price FROM shop_offer WHERE product_id = shop_product.id)

Move unchanging data, such as settings. What clients write during the rollout is lost.
  1. The new field or model.
  2. The copy, with a reverse that copies back, or a rollback loses the values. Declare:
      stage = Stage.PRE_DEPLOY
      # syzygy: ignore[copy-then-drop]
  3. The removal.

Clean up: correct rows for a constraint.
  1. The RunPython or RunSQL. Declare:
      stage = Stage.POST_DEPLOY
  2. The constraint.
  The new release obeys the constraint, even when it saves a row that it has loaded.

Required stop: keep a pipeline from skipping a release, or its "migrate".
  The earlier release ends with a post-deploy migration, if need be an empty one with:
      stage = Stage.POST_DEPLOY
  The later release begins with a file that depends on it, and has only:
      operations = [RequiredStop()]
  "migrate --pre-deploy" refuses the later release until that migration is applied.

To roll back after "migrate", always run "migrate --pre-deploy --undo". Otherwise the
next rollout doesn't repeat the data migration.
For the code of each release, see "Data migrations" in the documentation."""
