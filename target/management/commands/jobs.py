"""The commands ``job list`` and ``job cancel``. They take no lock, so they work while a job is stuck. [IO]"""

import asyncio
from dataclasses import replace

from storage_model.errors import ErrorCode, UserError
from storage_model.formats import Request
from target.api.commands.job import JOB_CANCEL, JOB_LIST, CancelRequest, CancelResult, JobInfo, JobList
from target.api.plan import Plan
from target.management.commands.background_work import list_background_work
from target.management.execution.context import Context, Wait, handles
from target.management.execution.jobs import Work

_CANCEL_WAIT_SECONDS = 3.0


@handles(JOB_LIST)
async def list_jobs(context: Context, request: Request) -> JobList:
    """Return the commands that change this site, including one of the peer that holds its lock, and its own work."""
    commands = map(context.jobs.describe, context.jobs.running)
    background = (_describe_work(*each) for each in _find_background_work(context).items())
    return JobList(context.site, (*commands, *background))


def _find_background_work(context: Context) -> dict[int, Work]:
    """Return the array's own work, by job ID."""
    work = list(list_background_work(context))
    return dict(zip(context.jobs.assign_ids([each.key for each in work]), work, strict=True))


def _describe_work(job_id: int, work: Work) -> JobInfo:
    return JobInfo(job_id, work.name, "the array", work.started_at, work.progress, has_lock=False, is_cancelled=False)


@handles(JOB_CANCEL)
async def cancel_job(context: Context, request: CancelRequest) -> CancelResult:
    """Cancel a job, and wait briefly for its end. Its changes so far stay, and repeating its command completes them."""
    if (work := _find_background_work(context).get(request.id)) is not None:
        return await _cancel_work(context, request.id, work)
    job = context.jobs.running.get(request.id)
    if job is None or job is context.job or job.task is None:
        raise UserError(
            f"{context.site} has no job {request.id}",
            fix="pairvol job list shows the running jobs and their IDs",
            code=ErrorCode.NOT_FOUND,
        )

    info = context.jobs.describe(request.id)
    await context.present(Plan((f"cancel job {request.id}, {job.command}; its changes so far stay",)))
    job.cancel(context.origin)
    await asyncio.wait([job.task], timeout=_CANCEL_WAIT_SECONDS)
    return CancelResult(replace(info, is_cancelled=True), request.id not in context.jobs.running)


async def _cancel_work(context: Context, job_id: int, work: Work) -> CancelResult:
    if isinstance(work.cancel, str):
        raise UserError(f"job {job_id}, {work.name}, cannot be cancelled", fix=work.cancel)
    await context.present(Plan((f"cancel job {job_id}, {work.name}",)))
    work.cancel(f"cancelled by {context.origin}")
    wait = Wait(context)
    while (is_running := job_id in _find_background_work(context)) and wait.idle_seconds < _CANCEL_WAIT_SECONDS:
        await wait.pause(f"waiting for the end of job {job_id}")
    return CancelResult(replace(_describe_work(job_id, work), is_cancelled=True), has_ended=not is_running)
