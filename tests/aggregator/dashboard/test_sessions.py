"""Signing in, and what each request may see and do. A user has the rights of their current role."""

from collections.abc import Callable

import pytest
from fastapi import FastAPI
from support.fleets.api_contexts import TOKEN, api_context_of
from support.fleets.fleet import Fleet
from support.fleets.web_page import Html, PageUser, Refused, page_app

from bitfleet.aggregator.api import users
from bitfleet.aggregator.api.queries.rounds import is_paused
from bitfleet.aggregator.dashboard import sessions
from bitfleet.aggregator.members import joining
from bitfleet.aggregator.storage.tables import User
from bitfleet.protocol.wire.signing import SigningKey


@pytest.fixture
def app(fleet: Fleet) -> FastAPI:
    return page_app(api_context_of(fleet))


@pytest.fixture
def grace(fleet: Fleet, app: FastAPI) -> PageUser:
    return PageUser(app, users.add_user(fleet.shared, "grace", "operator"))


@pytest.fixture
def stranger(app: FastAPI) -> PageUser:
    return PageUser(app, token="")


def sign_in(user: PageUser, token: str, target: str = "/"):
    return user.http.post("/login", data={"token": token, "next": target})


# --- rights ---


def removed(fleet: Fleet, _: PageUser) -> None:
    users.remove_user(fleet.shared, "grace")


def lowered(fleet: Fleet, _: PageUser) -> None:
    with fleet.context.store.transaction() as session:
        session.get_one(User, "grace").role = "viewer"


def signed_out(_: Fleet, user: PageUser) -> None:
    cookies = dict(user.http.cookies)
    user.http.post("/logout")
    user.http.cookies.update(cookies)


def expired(fleet: Fleet, _: PageUser) -> None:
    fleet.clock.pass_(sessions.LIVES_S)


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (removed, "no longer signed in"),
        (lowered, "grace is viewer: this requires the operator role"),
        (signed_out, "no longer signed in"),
        (expired, "no longer signed in"),
    ],
)
def test_an_open_form_uses_the_current_rights(fleet: Fleet, grace: PageUser, change: Callable, words: str) -> None:
    form = grace.open("pause")
    change(fleet, grace)
    with pytest.raises(Refused, match=words):
        form.submit()
    with fleet.context.store.reading() as session:
        assert not is_paused(session)


def test_an_open_page_is_drawn_again_for_a_new_role(fleet: Fleet, grace: PageUser) -> None:
    (drawn,) = grace.read("/rounds").attributes("hx-headers")
    poll = {"Drawn": drawn.split('"')[3], "HX-Request": "true"}
    assert grace.http.get("/rounds", headers=poll).status_code == 204
    lowered(fleet, grace)
    assert "Pause rounds: for operators" in Html(grace.http.get("/rounds", headers=poll).text).text
    removed(fleet, grace)
    assert grace.http.get("/rounds", headers=poll).headers["location"] == "/login?next=/rounds"


@pytest.mark.parametrize("path", ["/devices", "/energy"])
def test_a_page_is_drawn_again_for_another_filter(grace: PageUser, path: str) -> None:
    (drawn,) = grace.read(path).attributes("hx-headers")
    poll = {"Drawn": drawn.split('"')[3], "HX-Request": "true"}
    assert grace.http.get(path, headers=poll).status_code == 204
    assert grace.http.get(f"{path}?group=roof", headers=poll).status_code == 200


def test_join_tokens_users_and_the_log_are_shown_only_to_their_roles(fleet: Fleet, grace: PageUser) -> None:
    joining.create_token(fleet.shared, 1, 60.0, "for the shed")
    assert "for the shed" in grace.read("/devices").text
    assert "signed in" in grace.read("/log").text
    assert "The list of users is for admins" in grace.read("/users").text
    lowered(fleet, grace)
    assert "for the shed" not in grace.read("/devices").text
    assert "signed in" not in grace.read("/log").text


# --- sessions ---


def test_a_restart_keeps_sessions_except_those_that_were_signed_out(fleet: Fleet, app: FastAPI) -> None:
    stays, leaves = PageUser(app), PageUser(app)
    signed_out(fleet, leaves)
    after = PageUser(page_app(api_context_of(fleet)), token="")
    for user, status in ((stays, 200), (leaves, 307)):
        after.http.cookies = user.http.cookies
        assert after.http.get("/users").status_code == status


def test_two_aggregators_on_one_host_use_separate_cookies(fleet: Fleet) -> None:
    """Browsers send the cookies of a host to all of its ports."""
    before = sessions.Sessions(api_context_of(fleet)).cookie
    fleet.shared.server_key = SigningKey(bytes(32)).public
    assert sessions.Sessions(api_context_of(fleet)).cookie != before


def test_signing_in_again_ends_the_previous_session(grace: PageUser) -> None:
    before = dict(grace.http.cookies)
    sign_in(grace, TOKEN)
    assert grace.http.get("/rounds").status_code == 200
    grace.http.cookies = before
    assert grace.http.get("/rounds").headers["location"] == "/login?next=/rounds"


def test_scripts_cannot_read_the_cookie_and_signing_in_redirects_nowhere_else(stranger: PageUser) -> None:
    targets = {"/rounds": "/rounds", "//evil.example": "/", "http://evil.example": "/", "/\\evil": "/"}
    for target, led in targets.items():
        answer = sign_in(stranger, TOKEN, target)
        assert (answer.status_code, answer.headers["location"]) == (303, led)
    cookie = answer.headers["set-cookie"].lower()
    assert "httponly" in cookie
    assert "samesite=strict" in cookie


@pytest.mark.parametrize("token", ["", "x" * 201, "☃" * 3000], ids=["empty", "long", "odd"])
def test_any_wrong_token_gets_the_form_again(stranger: PageUser, token: str) -> None:
    answer = sign_in(stranger, token, "/devices?name=" + "x" * 500)
    assert (answer.status_code, "Invalid token." in Html(answer.text).text) == (403, True)


def test_many_wrong_tokens_do_not_lock_out_a_good_one(stranger: PageUser) -> None:
    wrong = [sign_in(stranger, "wrong").status_code for _ in range(users.WRONG_AT_MOST + 1)]
    assert wrong == [*[403] * users.WRONG_AT_MOST, 429]
    assert sign_in(stranger, TOKEN).status_code == 303


# --- addresses and other sites ---


def test_no_page_can_be_shown_in_a_frame_or_run_other_scripts(grace: PageUser) -> None:
    for path, status in {"/login": 200, "/": 200, "/nothing": 404}.items():
        answer = grace.http.get(path)
        assert (answer.status_code, "text/html" in answer.headers["content-type"]) == (status, True), path
        assert answer.headers["x-frame-options"] == "DENY", path
        assert answer.headers["content-security-policy"] == "frame-ancestors 'none'", path
        assert any(each.startswith("default-src 'self';") for each in Html(answer.text).attributes("content"))


def test_requests_from_another_site_are_rejected(grace: PageUser) -> None:
    for method, path in (("POST", "/login"), ("GET", "/"), ("POST", "/actions/pause")):
        answer = grace.http.request(method, path, headers={"Origin": "http://evil.example"}, data={"token": TOKEN})
        assert (answer.status_code, answer.headers["content-type"]) == (403, "application/problem+json"), path


@pytest.mark.parametrize("job", ["☃", "a b", "nothing", "%0d%0aset-cookie:x"])
def test_no_other_job_stands_in_for_an_unknown_one(grace: PageUser, job: str) -> None:
    assert grace.http.get(f"/rounds?job={job}").status_code == 404
    with pytest.raises(Refused, match="no job named"):
        grace.open("pause", job=job)


@pytest.mark.parametrize("path", ["/devices/nobody", "/energy?device=nobody", "/rounds/99", "/rounds/nobody"])
def test_what_does_not_exist_is_not_found(grace: PageUser, path: str) -> None:
    answer = grace.http.get(path)
    assert (answer.status_code, "Not found" in answer.text, "Energy of" in answer.text) == (404, True, False)


@pytest.mark.parametrize("prefix", ["/bitfleet", "/dev"])
def test_every_link_stays_under_the_path_of_a_proxy(fleet: Fleet, grace: PageUser, prefix: str) -> None:
    fleet.join("attic")
    page = Html(grace.http.get("/devices", headers={"X-Forwarded-Prefix": prefix}).text)
    links = {link for name in ("href", "src", "action", "hx-post") for link in page.attributes(name)}
    assert {f"{prefix}/rounds", f"{prefix}/devices/attic"} < links
    assert {link for link in links if not link.startswith((f"{prefix}/", "?", "#"))} == set()
    assert grace.http.head("/", headers={"X-Forwarded-Prefix": prefix}).status_code == 200
