"""The commands ``job list`` and ``job cancel``. They take no lock, so they work while a job is stuck. [IO]"""

import asyncio
from dataclasses import replace

from storage_model.errors import UserError
from storage_model.management.command import Request
from storage_model.management.job import JOB_CANCEL, JOB_LIST, CancelRequest, CancelResult, JobList
from storage_model.management.plan import Plan
from target.management.execution.context import Context, handles

_CANCEL_WAIT_SECONDS = 3.0


@handles(JOB_LIST)
async def list_jobs(context: Context, request: Request) -> JobList:
    """Return the running commands that change this site, including one of the peer that holds its lock."""
    return JobList(context.site, tuple(map(context.jobs.describe, context.jobs.running)))


@handles(JOB_CANCEL)
async def cancel_job(context: Context, request: CancelRequest) -> CancelResult:
    """Cancel a job, and wait briefly for its end. Its changes so far stay, and repeating its command completes them."""
    job = context.jobs.running.get(request.id)
    if job is None or job is context.job or job.task is None:
        raise UserError(
            f"{context.site} has no job {request.id}", fix="pairvol job list shows the running jobs and their IDs"
        )
    info = context.jobs.describe(request.id)
    await context.present(Plan((f"cancel job {request.id}, {job.command}; its changes so far stay",)))
    job.cancel(context.origin)
    await asyncio.wait([job.task], timeout=_CANCEL_WAIT_SECONDS)
    return CancelResult(replace(info, is_cancelled=True), request.id not in context.jobs.running)
