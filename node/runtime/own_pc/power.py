"""Finds out whether the machine runs on its battery."""

from pathlib import Path

POWER_SUPPLIES = Path("/sys/class/power_supply")


def is_on_battery() -> bool:
    """Return whether the machine is known to be unplugged. This can block on the firmware."""
    if not POWER_SUPPLIES.is_dir():
        import psutil

        try:
            battery = psutil.sensors_battery()
        except OSError, RuntimeError:
            return False
        return battery is not None and battery.power_plugged is False
    # On Linux, psutil takes the battery of a wireless mouse for that of a desktop PC.
    supplies = [supply for supply in POWER_SUPPLIES.iterdir() if _value(supply, "scope") != "Device"]
    batteries = [supply for supply in supplies if _value(supply, "type") == "Battery"]
    # A USB port is also online while it powers a phone. If it powers the laptop, the battery does not discharge.
    chargers = [supply for supply in supplies if not _value(supply, "type").startswith(("Battery", "USB"))]
    is_plugged = any(_value(charger, "online") == "1" for charger in chargers)
    return not is_plugged and any(_value(battery, "status") == "Discharging" for battery in batteries)


def _value(supply: Path, name: str) -> str:
    try:
        return (supply / name).read_text("ascii", "replace").strip()
    except OSError:
        return ""
