"""Devices' energy accounts: the last 24 hours by use, against the budget and the battery."""

from collections.abc import Sequence
from typing import Annotated

from fastapi import Query
from pydantic import BaseModel, Field

from bitfleet.aggregator.api.auth import ApiDep
from bitfleet.aggregator.api.paging import PAGED, PagerDep, page_of, view
from bitfleet.aggregator.api.routing import MISSING, OfDevice, reading_router, require_device
from bitfleet.aggregator.scheduler.balance import Balance, balances
from bitfleet.aggregator.storage import columns
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device

reading = reading_router()


class AccountView(BaseModel):
    """A device's energy in this hour and the 23 before it. Only a meter's total is measured; the rest is modelled."""

    device: str
    display_name: str
    has_account: bool = Field(description="false for an older agent, which reports only the energy of its rounds")
    idle_j: float = Field(description="the board's idle power; with a meter, whatever the other uses do not explain")
    overhead_j: float = Field(description="starting and waiting")
    answers_j: float
    learning_j: float = Field(description="feature sums, scores, new models, and what a camera learns by itself")
    training_j: float
    radio_j: float
    total_j: float
    pictures: int = Field(description="how many it classified")
    budget: str = Field(examples=["mains", "40 J a day", "88 Wh for 30 days"])
    budget_used: float | None = Field(
        description="a rate over the last 24 hours, or since the budget was set; 1 is exactly the budget; idle power"
        " counts only against watt-hours; null for mains, for 0, and while it is unknown"
    )
    charge_percent: int | None = Field(description="null without a gauge")
    is_charging: bool
    battery_days: float | None = Field(
        description="how long a full battery lasts at this rate, without charging; null unless the budget names a"
        " battery, and in the first hour"
    )
    days_left: float | None = Field(description="the same from the present charge")


def account_views(session: JobSession, devices: Sequence[Device], now: float) -> list[AccountView]:
    found = balances(session, devices, now)
    return [_view(device, found[device.id]) for device in devices]


def _view(device: Device, balance: Balance) -> AccountView:
    return view(
        AccountView,
        balance.spent,
        device=device.id,
        display_name=device.display_name,
        has_account=device.report.has_account,
        pictures=round(balance.spent.pictures),
        budget=str(balance.budget),
        budget_used=balance.used,
        charge_percent=balance.charge_percent,
        is_charging=device.report.is_charging,
        battery_days=balance.battery_days,
        days_left=balance.days_left,
    )


@reading.get("/accounts", responses=PAGED | MISSING)
def accounts(
    api: ApiDep,
    pager: PagerDep,
    device: OfDevice = None,
    *,
    limited: Annotated[bool, Query(description="only devices with a budget or a battery")] = False,
) -> list[AccountView]:
    """List what devices have spent in the last 24 hours, with their budgets and batteries."""
    conditions = [~Device.revoked if device is None else Device.id == device]
    if limited:
        conditions.append(columns.HAS_BUDGET | columns.HAS_BATTERY)
    with api.fleet.store.reading() as session:
        require_device(session, device)
        devices = pager.show(page_of(session, Device, conditions, [Device.id], pager.window))
        return account_views(session, devices, api.fleet.clock())
