"""The overview's "Now" card."""

from bitfleet.aggregator.api.views.fleet import Progress, outlook
from bitfleet.aggregator.api.views.models import LadderView
from bitfleet.aggregator.dashboard.parts import bar, card, disclosure, say
from bitfleet.aggregator.planner.waits import Why


def show(progress: Progress, activity: str, ladder: LadderView) -> None:
    details = [
        activity,
        *(rung.activity.text for rung in ladder.rungs if rung.activity and rung.activity.code is not Why.UNUSED),
    ]
    summary = outlook(progress) or activity
    with card(classes="w12") as element:
        element.key = "now"
        say("Now", "stat-label", "div")
        say(progress.title, "stat-value", "div")
        say(summary, "soft", "p")
        if progress.done is not None:
            bar([(progress.done, "good")], label=progress.step or progress.title)
        for wait in progress.waits:
            say(wait, "gap", "p")
        with disclosure("Each rung"):
            for text in dict.fromkeys(details):
                if text not in {"", summary, *progress.waits}:
                    say(text, "soft small", "p")
