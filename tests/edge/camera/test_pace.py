"""A camera counts what it would classify, and keeps to what its budget allows."""

import pytest

from edge.camera.pace import DAY_S, Pace


def day(pace: Pace, every_s: int) -> int:
    taken = 0
    for now_s in range(0, int(DAY_S), every_s):
        pace.advance(now_s)
        pace.count()
        taken += pace.take()
    return taken


def test_without_a_limit_every_picture_is_classified_and_counted() -> None:
    pace = Pace()
    assert day(pace, 10) == 8640
    assert pace.per_day == pytest.approx(8640, rel=0.1)
    assert not pace.note


def test_a_limit_holds_and_does_not_lower_the_reported_need() -> None:
    pace = Pace()
    pace.most_per_day = 500
    assert 490 <= day(pace, 10) <= 501
    assert pace.per_day == pytest.approx(8640, rel=0.1)
    assert "at most 500 pictures a day" in pace.note


def test_a_quiet_camera_saves_up_for_a_visit() -> None:
    pace = Pace()
    pace.most_per_day = 2400
    pace.advance(0)
    pace.advance(DAY_S)
    assert sum(pace.take() for _ in range(1000)) == 100


def test_a_camera_without_a_fleet_fits_its_pace_to_its_budget() -> None:
    pace = Pace()
    pace.fit(100.0, core_w=2.0)
    assert not pace.most_per_day
    pace.picture_s = 0.05
    pace.fit(100.0, core_w=2.0)
    assert (pace.most_per_day, pace.note) == (950, "")
    assert 940 <= day(pace, 10) <= 951
    assert "at most 950 pictures a day" in pace.note
