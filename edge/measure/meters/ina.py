"""INA219, INA226 and INA260: I2C power monitors that the user wires into a board's power supply.

Equation numbers refer to the Texas Instruments data sheets: INA219 SBOS448, INA226 SBOS547, INA260 SBOS656. Registers
are 16-bit big-endian, while SMBus words are little-endian. The chip multiplies current by voltage at each conversion
and is configured to average over 34 ms, so reading it every 40 ms misses little.

The chip measures the current through the shunt, usually the board's 5 V supply including peripherals. A reading is two
transfers, which take about 1 ms on a 100 kHz bus and leave the CPU free. Reading uses power too, so the result is
cleanest if another board does it. The user must be in the i2c group.

Errors, rounded up: 0.5 % each for current and voltage on the INA219, and 0.1 % on the INA226, both plus 1 % for the
shunt of common modules. The INA260 has an internal shunt and is within 0.5 % over its temperature range.

A chip that loses power also loses its calibration and reads 0 W. No running device draws that, so the reading is
treated as an error, and reopening the chip rewrites the registers.
"""

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Protocol

from bitfleet.edge.measure.meters.base import Absent, Accuracy, Coverage, Description, MeterError
from bitfleet.edge.measure.meters.sampled import PowerMeter

RATE_HZ: Final = 25.0
SETTLE_S: Final = 0.1
"""The time from writing the registers until the first conversion has finished."""
FULL: Final = 0.998
"""Above this fraction of the maximum current, the converter may be saturated."""
ADDRESSES: Final = range(0x40, 0x50)
"""Each of the two address pins has four settings."""
CONFIG: Final = 0x00
MAKER: Final = 0xFE
DIE: Final = 0xFF
TEXAS_INSTRUMENTS: Final = 0x5449
SQ52201: Final = (0x190F, 0x0000)
"""The manufacturer and die ids of an INA226 clone found on some modules. Untested."""
_MA_PER_A: Final = 1000.0


def parse_options(text: str, kinds: Mapping[str, Callable[[str], Any]]) -> dict[str, Any]:
    """The values of `name=value,name=value`, converted by their `kinds`. Raises ValueError."""
    values: dict[str, Any] = {}
    for part in filter(None, text.split(",")):
        name, equals, value = part.partition("=")
        if not equals or name not in kinds or name in values:
            raise ValueError(f"{part!r}: expected {', '.join(f'{kind}=…' for kind in kinds)}, each once at most")
        try:
            values[name] = kinds[name](value)
        except ValueError as error:
            raise ValueError(f"{name}={value}: {error}") from error
    return values


def whole(low: int, high: int) -> Callable[[str], int]:
    """Return a parser for decimal or hexadecimal integers in [low, high]."""

    def parse(text: str) -> int:
        try:
            value = int(text, 0)
        except ValueError:
            value = low - 1
        if not low <= value <= high:
            raise ValueError(f"expected a whole number from {low} to {high}")
        return value

    return parse


def positive(high: float, unit: str) -> Callable[[str], float]:
    """Return a parser for numbers in (0, high]."""

    def parse(text: str) -> float:
        try:
            value = float(text)
        except ValueError:
            value = 0.0
        if not 0.0 < value <= high:
            raise ValueError(f"expected a number above 0, at most {high:g} {unit}")
        return value

    return parse


def _sign(direction: str) -> int:
    if direction not in {"forward", "reverse"}:
        raise ValueError("expected forward or reverse")
    return 1 if direction == "forward" else -1


class Bus(Protocol):
    """The SMBus methods that are needed. Words are little-endian."""

    def read_word_data(self, i2c_addr: int, register: int) -> int: ...

    def write_word_data(self, i2c_addr: int, register: int, value: int) -> None: ...

    def close(self) -> None: ...


@dataclass(frozen=True, slots=True)
class Chip:
    """A kind of chip, with its settings and the scale of its registers.

    Attributes:
        registers: the (register, value) pairs to write when the chip is opened.
        current: the current register, whose LSB is `current_ma`.
        power: the power register, whose LSB is `power_mw`.
        max_a: the maximum current with these settings.
        max_v: the maximum supply voltage.
        error_percent: the error of a power reading, assuming that an external shunt has 1 %.
        die: register 0xFF without the revision in its lowest four bits; None if the chip has no such register.
    """

    name: str
    registers: tuple[tuple[int, int], ...]
    current: int
    current_ma: float
    power: int
    power_mw: float
    max_a: float
    max_v: float
    error_percent: float
    die: int | None


def ina219(shunt_ohm: float = 0.1, max_a: float | None = None) -> Chip:
    """An INA219 with its shunt, which drops at most 320 mV.

    It uses the 32 V bus range, and the smallest shunt range (40, 80, 160 or 320 mV) that covers the maximum current,
    because the offset grows with the range. Shunt and supply each average 32 12-bit samples in 17.02 ms (tables 4 and
    5). Cal = trunc(0.04096 / (LSB · R)) (equation 1), with bit 0 always 0. A power step is 20 current steps (equation
    3).

    Raises:
        ValueError: the current does not fit the shunt.
    """
    max_a = _fitting(max_a, shunt_ohm, 0.32)
    calibration = _calibration(0.04096, shunt_ohm, max_a, 0xFFFE)
    current_ma = 0.04096 / (calibration * shunt_ohm) * _MA_PER_A
    gain = next(index for index, full_v in enumerate((0.04, 0.08, 0.16, 0.32)) if max_a * shunt_ohm <= full_v + 1e-9)
    config = 1 << 13 | gain << 11 | 0b1101 << 7 | 0b1101 << 3 | 0b111
    registers = ((CONFIG, config), (0x05, calibration))
    return Chip("ina219", registers, 0x04, current_ma, 0x03, 20 * current_ma, max_a, 26.0, 2.0, None)


def ina226(shunt_ohm: float = 0.1, max_a: float | None = None) -> Chip:
    """An INA226 with its shunt, which drops at most 81.92 mV less one step of 2.5 µV.

    16 averages of 1.1 ms for each of shunt and supply, 35.2 ms (tables 6 to 8).
    Cal = trunc(0.00512 / (LSB · R)) (equation 1), 15 bits; a power step is 25 current steps.

    Raises:
        ValueError: the current does not fit the shunt.
    """
    max_a = _fitting(max_a, shunt_ohm, 0.08192)
    calibration = _calibration(0.00512, shunt_ohm, max_a, 0x7FFF)
    current_ma = 0.00512 / (calibration * shunt_ohm) * _MA_PER_A
    registers = ((CONFIG, 0x4000 | 0b010 << 9 | 0b100 << 6 | 0b100 << 3 | 0b111), (0x05, calibration))
    return Chip("ina226", registers, 0x04, current_ma, 0x03, 25 * current_ma, max_a, 36.0, 1.5, 0x2260)


def ina260() -> Chip:
    """An INA260 with its internal 2 mΩ shunt: steps of 1.25 mA and 10 mW, up to 15 A.

    16 averages of 1.1 ms for each of current and supply (tables 3 to 5).
    """
    config = 0x6000 | 0b010 << 9 | 0b100 << 6 | 0b100 << 3 | 0b111
    return Chip("ina260", ((CONFIG, config),), 0x01, 1.25, 0x03, 10.0, 15.0, 36.0, 0.5, 0x2270)


def swapped(word: int) -> int:
    return (word & 0xFF) << 8 | word >> 8


def signed(word: int) -> int:
    """16 bits as two's complement."""
    return word - 0x10000 if word & 0x8000 else word


def _fitting(max_a: float | None, shunt_ohm: float, full_v: float) -> float:
    most_a = full_v / shunt_ohm
    if max_a is None:
        return most_a
    if max_a > most_a * (1 + 1e-9):
        raise ValueError(f"max={max_a:g} A: expected at most {most_a:g} A, where {shunt_ohm:g} Ω drop {full_v:g} V")
    return max_a


def _calibration(factor: float, shunt_ohm: float, max_a: float, mask: int) -> int:
    """Return the calibration value with which `max_a` uses all 15 bits of the current register."""
    value = int(factor * 2**15 / (max_a * shunt_ohm) + 1e-9)  # avoid truncating just below an integer
    if not 1 <= value <= mask:
        raise ValueError(f"max={max_a:g} A at {shunt_ohm:g} Ω: calibration {value}, expected 1 to {mask}: increase max")
    return value & mask


class InaSensor:
    """One chip, at an address of the I2C bus /dev/i2c-`bus`. `sign` is that of the current that the board draws."""

    def __init__(
        self, chip: Chip, bus: int, address: int, open_bus: Callable[[int], Bus] | None = None, sign: int = 1
    ) -> None:
        self._sign = sign
        self._chip = chip
        self._number = bus
        self._address = address
        self._open_bus = open_bus or _smbus
        self._bus: Bus | None = None
        where = f"bus {bus}, address {address:#04x}"
        includes = f"what flows through the shunt of the {chip.name} on {where}"
        self.description = Description(
            chip.name, Accuracy.RAIL, chip.error_percent, RATE_HZ, includes, Coverage.BOARD, covers_gpu=True
        )
        self.max_mw = chip.max_a * chip.max_v * 1000.0
        self._name = f"meter {chip.name} on {where}"

    def open(self) -> None:
        """Verify the chip type, write its registers and wait for a conversion. Raises MeterError or OSError."""
        self._bus = self._open_bus(self._number)
        if self._chip.die is not None:
            found = self._read(MAKER), self._read(DIE) & 0xFFF0
            if found != (TEXAS_INSTRUMENTS, self._chip.die) and (self._chip.name, found) != ("ina226", SQ52201):
                raise MeterError(
                    f"{self._name}: maker {found[0]:#06x}, die {found[1]:#06x};"
                    f" expected {TEXAS_INSTRUMENTS:#06x}, {self._chip.die:#06x}"
                )
        for register, value in self._chip.registers:
            self._bus.write_word_data(self._address, register, swapped(value))
            if (kept := self._read(register)) != value:
                raise MeterError(f"{self._name}: register {register} holds {kept:#06x}, expected {value:#06x}")
        time.sleep(SETTLE_S)

    def read(self) -> float:
        """Read the power in milliwatts. Raises MeterError if the current flows backwards or is out of range."""
        current_ma = self._sign * signed(self._read(self._chip.current)) * self._chip.current_ma
        if current_ma < 0.0:
            other = "reverse" if self._sign > 0 else "forward"
            raise MeterError(
                f"{self._name}: {current_ma:g} mA, expected more than 0; are IN+ and IN− swapped, as on some UPS hats?"
                f" Then use direction={other}. A hat cannot measure the board while its battery charges"
            )
        if current_ma >= FULL * self._chip.max_a * _MA_PER_A:
            raise MeterError(f"{self._name}: {current_ma:g} mA, expected less than {self._chip.max_a:g} A")
        return self._read(self._chip.power) * self._chip.power_mw

    def close(self) -> None:
        if self._bus is not None:
            self._bus.close()
            self._bus = None

    def _read(self, register: int) -> int:
        assert self._bus is not None
        return swapped(self._bus.read_word_data(self._address, register))


def _smbus(number: int) -> Bus:
    if not Path(f"/dev/i2c-{number}").exists():
        raise Absent(f"/dev/i2c-{number} does not exist: enable I2C (raspi-config), or choose another bus")
    try:
        from smbus2 import SMBus  # noqa: PLC0415 (only devices with such a chip need it)
    except ImportError:
        raise Absent("smbus2 is not installed: it comes with the extra 'edge'") from None
    bus: Any = SMBus(number)
    return bus


_WHERE: Final = {"bus": whole(0, 255), "address": whole(ADDRESSES.start, ADDRESSES.stop - 1)}
_SHUNT: Final = {"shunt": positive(100.0, "Ω"), "max": positive(1000.0, "A")}


def ina(kind: str, argument: str) -> PowerMeter:
    """The meter of `ina219:bus=1,address=0x40,shunt=0.1,max=3.2` or similar; defaults suit most modules.

    Raises ValueError.
    """
    options = _WHERE if kind == "ina260" else _WHERE | _SHUNT
    values = parse_options(argument, options | {"direction": _sign})
    sign = values.get("direction", 1)
    bus = values.get("bus", 1)
    address = values.get("address", ADDRESSES.start)
    if kind == "ina260":
        return PowerMeter(InaSensor(ina260(), bus, address, sign=sign))
    chip = {"ina219": ina219, "ina226": ina226}[kind](values.get("shunt", 0.1), values.get("max"))
    return PowerMeter(InaSensor(chip, bus, address, sign=sign))
