"""Refuse a deployment that's known to lose data, until the user accepts the loss.

A *known loss* is any finding of a check with ``Tag.KNOWN_LOSS``. This module alone
decides what follows from one. ``check`` and a plain ``migrate`` never call it.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from django.db.migrations.loader import MigrationLoader

from syzygy import third_party
from syzygy.analysis.graph import MigrationKey
from syzygy.checks.base.check import Tag
from syzygy.checks.base.findings import Finding
from syzygy.checks.base.ignore_comments import add_locations, format_ignoring
from syzygy.checks.base.inputs import CheckedDeployment
from syzygy.checks.runner import run_checks, run_deployment_checks
from syzygy.database.journal.records import DeploymentRecord, Status
from syzygy.diagnostics import Paragraph, Prose
from syzygy.stages.classifier import judge_deployments
from syzygy.stages.schedule import make_schedule
from syzygy.utils.output import format_database_options

_ACCEPT = "If no data is at risk, or you accept the loss, add this"
_USE_DOWNTIME = (
    'To avoid the loss, stop the old release and run "migrate{options}" without '
    "--pre-deploy."
)


def find_known_losses(
    deployment: CheckedDeployment, *, has_old_release: bool = True
) -> list[Finding]:
    """Return the known losses that the user hasn't accepted, in any app.

    They're errors if there's an old release, whatever stage their migrations declare.
    Without one, they're warnings unless their check says otherwise.

    Two kinds of migration are left out: those of a package that's being installed, and
    those whose ``--pre-deploy`` has succeeded, since their release may be live by now.
    """
    pending = {judged.key for judged in deployment.schedule.judged}
    records = deployment.open_records if pending else []
    pending -= _find_begun(records, Status.EXPANDED)
    if not pending:
        return []
    if begun := _find_begun(records, Status.EXPANDING):
        deployment = _from_beginning(deployment, begun)
    installed = _find_installations(deployment)
    losses = [
        loss
        for loss in _run_checks(deployment)
        if pending.intersection([loss.key, *loss.also_caused_by])
        and loss.key not in installed
    ]
    if not has_old_release:
        return [replace(loss, advice=(loss.advice, loss.way_on)) for loss in losses]
    in_settings = [
        loss for loss in losses if not (loss.way_on or _may_have_comment(loss))
    ]
    options = format_database_options(deployment.connection.alias)
    errors = []
    for loss in losses:
        advice = loss.advice
        if third_party.is_third_party(loss.key[0]):
            advice = loss.package_advice or _USE_DOWNTIME.format(options=options)
        way_on = loss.way_on or _offer_ignoring(loss, in_settings)
        errors.append(replace(loss, is_error=True, advice=(advice, way_on)))
    return errors


def _run_checks(deployment: CheckedDeployment) -> Iterator[Finding]:
    for subject in deployment.subjects:
        findings = dict.fromkeys(run_checks(subject, Tag.KNOWN_LOSS))
        yield from add_locations(findings, subject.migration, subject.position)
    yield from run_deployment_checks(deployment, Tag.KNOWN_LOSS)


def _find_begun(records: list[DeploymentRecord], status: Status) -> set[MigrationKey]:
    """Return the migrations of the deployments that have a status."""
    return {key for item in records if item.status is status for key in item.remaining}


def _from_beginning(
    deployment: CheckedDeployment, begun: set[MigrationKey]
) -> CheckedDeployment:
    """Add the migrations that a failed ``--pre-deploy`` has applied to a deployment.

    Otherwise, the tables and fields that they've added look like the old release's.
    """
    loader = MigrationLoader(deployment.connection)
    deployed = loader.applied_migrations.keys() - begun
    keys = loader.graph.nodes.keys() - deployed
    [judged] = judge_deployments(loader.graph, keys, each_alone=False)
    schedule = make_schedule(loader.graph, judged)
    return replace(deployment, loader=loader, schedule=schedule)


def _find_installations(deployment: CheckedDeployment) -> set[MigrationKey]:
    """Return the migrations of the third-party apps that are being installed."""
    keys = {judged.key for judged in deployment.schedule.judged}
    packages = filter(third_party.is_third_party, {label for label, _ in keys})
    get_roots = deployment.schedule.written_graph.root_nodes
    installed = {label for label in packages if keys.issuperset(get_roots(label))}
    return {(app_label, name) for app_label, name in keys if app_label in installed}


def _may_have_comment(loss: Finding) -> bool:
    """Return whether the user can edit the file that a loss is in."""
    app_label, _ = loss.key
    return loss.path.endswith(".py") and not third_party.is_third_party(app_label)


def _offer_ignoring(loss: Finding, in_settings: Sequence[Finding]) -> Prose:
    """Return the comment or setting that accepts a loss.

    ``in_settings`` holds the losses in files that can't have a comment. They share one
    snippet, since pasting a second one would replace the first.
    """
    if loss in in_settings:
        setting = format_ignoring((other.key, other.code) for other in in_settings)
        return Paragraph(f"{_ACCEPT} to your settings:", code=setting)
    place = "the class" if loss.position is None else "the operation"
    comment = f"# syzygy: ignore[{loss.code}] Your reason."
    return Paragraph(f"{_ACCEPT} above {place}:", code=comment)
