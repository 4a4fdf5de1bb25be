"""Says what a prepared card has, and what it lacks."""

from bitfleet.edge.system.first_boot import NAME, BootFile
from bitfleet.provisioning.flash.boot_partition import BootPartition
from bitfleet.provisioning.flash.cloud_init import has_login, has_wifi, read


def contents(boot: BootPartition) -> list[str]:
    """Return a line each on pictures, Wi-Fi, login and time zone."""
    settings = BootFile.parse(boot.read(NAME)).settings
    user = read(boot, "user-data")
    source = "its camera" if "camera" in settings else settings.get("data")
    return [
        f"pictures: {source or 'none, so it only runs the models of others; add --data or --camera'}",
        f"Wi-Fi: {'set' if has_wifi(boot) else 'none, so it needs a cable; add --wifi and --country'}",
        f"login: {'set' if has_login(user) else 'none; add --user and --ssh-key'}",
        f"time zone: {user.get('timezone') or 'Europe/London; add --time-zone'}",
    ]
