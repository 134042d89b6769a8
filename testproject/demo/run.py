"""Set the stage, tell the story, and say what came of it."""

import os
import sys
from datetime import timedelta
from pathlib import Path
from typing import IO

from django.conf import settings
from django.core.management import call_command
from django.utils import timezone

from testproject.shop.models import Order

from . import contrast, unfenced
from .cast import Cast, enqueue, place, reset_demo_user
from .facts import verify_contrast
from .limits import DemoFailed, alone, ending_within
from .screen import Screen
from .stage import Stage
from .story import Story

LIMIT = timedelta(seconds=50)


def run(file: IO[str], *, orders: int) -> None:
    """Run the whole demo. Raises DemoFailed, saying what did not hold, and CommandError beside another demo."""
    folder = settings.SHOP_FILES / f"demo-{timezone.now():%Y%m%d-%H%M%S}"
    with ending_within(LIMIT), alone(), Screen(file) as screen, unfenced.tables(), Stage(folder) as stage:
        stage.start_unfenced()  # Starting takes seconds: here and later it is done beside something else.
        screen.say("migrating the database")
        call_command("migrate", verbosity=0, interactive=False)
        _tell_twice(place(orders), stage, screen)


def _tell_twice(orders: list[Order], stage: Stage, screen: Screen) -> None:
    """Tell the story without a fence, then with it, and set both ends side by side."""
    screen.begin("1. Without a fence: hand-written, with SKIP LOCKED and a lease that expires")
    without = contrast.tell(orders[0], stage, screen)

    screen.begin("2. With django_pgqueue: claims are numbered, and only the latest ends the job")
    cast = enqueue(orders, stage.folder)
    screen.say(f"the receipts of {len(orders)} orders enqueued, in one transaction")
    try:
        facts = [*verify_contrast(without), *Story(cast, stage, screen).tell()]
        screen.conclude(facts)
        if broken := [fact for fact, holds in facts if not holds]:
            raise DemoFailed("; ".join(broken))
    except DemoFailed:
        screen.show(cast)
        raise
    screen.compare(orders[0], without, cast.outcome())
    _tell_where(screen, cast)


def _tell_where(screen: Screen, cast: Cast) -> None:
    folder, manage = _short(cast.folder), f"{_short(Path(sys.executable))} manage.py"
    print_line = screen.console.print
    print_line(f"\nPDFs   {folder}/receipts\nMails  {folder}/mails\nLogs   {folder}/*.log")
    print_line(f"Why    {manage} pgqueue jobs explain {cast.slow_job_id}")
    if settings.DEBUG:
        print_line(f"Admin  {manage} runserver, then http://127.0.0.1:8000/admin/")
        if password := reset_demo_user():
            print_line(f"       user demo, password {password}")


def _short(path: Path) -> str:
    """Return the path as seen from here, if it lies below."""
    return os.path.relpath(path) if path.is_relative_to(Path.cwd()) else str(path)
