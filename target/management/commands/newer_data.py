"""The warning that a vault has newer data than a takeover, a resync or a new disk keeps. [IO]"""

from target.api.plan import Loss, LossKind, Plan
from target.management.execution.context import Context


async def present_with_backups(context: Context, name: str, source: str | None, plan: Plan) -> None:
    """Present the ``plan`` to keep the data that the site ``source`` has for the volume or group ``name``.

    ``source`` is "" if the volume gets other data, and None for its primary site.
    """
    if plan.losses:
        for newer in await context.backups.list_newer(list_backups_of(context, name), source):
            restore = newer.restore.format()
            text = f"{newer.describe('this command keeps')} (to get that data afterwards, run {restore})"
            plan += plan_data_loss(context, name, text)
    await context.present(plan)


def plan_data_loss(context: Context, name: str, text: str) -> Plan:
    """Return a plan with the loss ``text``. If that is accepted already, also send it as a note."""
    loss = Loss(LossKind.DATA, name, text)
    if context.consent.covers(loss) and not context.is_dry_run:  # the operator may not have seen the plan
        context.note(text)
    return Plan(losses=(loss,))


def list_backups_of(context: Context, name: str) -> list[str]:
    """Return the names of the backups that include the volume ``name``, or a volume of that group."""
    if context.array.config.state_dir is None:
        return []
    groups = context.array.volumes.groups
    names = {each for member in groups.select(name) for each in member.names}
    backups = context.catalog.version.catalog.backups
    return [backup for backup in backups if any(member.names & names for member in groups.select(backup))]
