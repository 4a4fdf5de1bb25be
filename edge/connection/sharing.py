"""Brings a shared state folder up to date for its users, and finds the fleet for them as it does for the agent."""

import re
from dataclasses import replace
from pathlib import Path

from bitfleet.edge.connection.membership import device_key, load_membership
from bitfleet.edge.connection.trust import AUTHORITY, Trust
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.files import JOURNAL_FILE, PUBLIC_FOLDER
from bitfleet.edge.storage.journal import read_record
from bitfleet.edge.storage.permissions import (
    PUBLIC_SETTINGS,
    Access,
    FleetContact,
    access_to,
    create_shared_files,
    open_model_files,
    read_contact,
    write_contact,
    write_if_changed,
    write_public_settings,
)
from bitfleet.protocol.wire.ladder import request_bytes
from bitfleet.protocol.wire.signing import VerifyKey


def share_with_users(settings: Config) -> None:
    """Run this as the folder's owner. Raises OSError or MembershipError."""
    state_dir = settings.state_dir
    open_model_files(state_dir)
    create_shared_files(state_dir)
    contact = fleet_contact(settings)
    public = replace(
        settings,
        aggregator=_strip_login(contact.url if contact else settings.aggregator),
        device=contact.device if contact else settings.device,
        meter=_strip_login(settings.meter),
    )
    write_public_settings(state_dir, {key: value for key in PUBLIC_SETTINGS if (value := getattr(public, key))})
    if Trust(state_dir).pinned:
        write_if_changed(state_dir / PUBLIC_FOLDER / AUTHORITY, (state_dir / AUTHORITY).read_bytes())
    else:
        (state_dir / PUBLIC_FOLDER / AUTHORITY).unlink(missing_ok=True)
    if contact:
        write_contact(state_dir, replace(contact, url=public.aggregator))


def fleet_contact(settings: Config) -> FleetContact | None:
    """Return None if the device has not joined. Raises MembershipError."""
    state_dir = settings.state_dir
    if access_to(state_dir) is not Access.FULL:
        return read_contact(state_dir)
    membership = load_membership(state_dir)
    if membership is None:
        return None
    record = read_record(state_dir / JOURNAL_FILE)
    url = record.home(settings.aggregator or record.aggregator).rstrip("/")
    request = request_bytes(VerifyKey(bytes.fromhex(membership.server_key)), membership.device)
    signature = device_key(state_dir).sign(request)
    return FleetContact(url, membership.fleet, membership.device, membership.server_key, signature.hex())


def trust_for_http(state_dir: Path) -> Trust:
    """Users get a copy of the authority's certificate."""
    return Trust(state_dir if access_to(state_dir) is Access.FULL else state_dir / PUBLIC_FOLDER)


def _strip_login(url: str) -> str:
    return re.sub(r"//.*@", "//", url, flags=re.DOTALL)
