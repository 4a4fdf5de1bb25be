import pytest

from bitfleet.common.number_formats import energy_text, size


@pytest.mark.parametrize(
    ("count", "text"), [(0, "0 B"), (999, "999 B"), (1250, "1.25 kB"), (999_600, "1 MB"), (2 * 10**15, "2,000 TB")]
)
def test_a_size_has_three_digits_and_no_exponent(count, text):
    assert size(count) == text


@pytest.mark.parametrize(("joules", "text"), [(0, "0 J"), (5e-5, "50 µJ"), (0.037, "37 mJ"), (999.7, "1 kJ")])
def test_an_energy_takes_the_largest_unit_that_fits(joules, text):
    assert energy_text(joules) == text
