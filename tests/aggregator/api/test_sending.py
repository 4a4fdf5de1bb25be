from bitfleet.aggregator.api.routes.files import MAX_PIECE_BYTES, MIN_PIECE_BYTES, piece_bytes


def test_pieces_are_large_for_a_few_devices_and_small_for_a_thousand() -> None:
    assert piece_bytes(1) == piece_bytes(8) == MAX_PIECE_BYTES
    assert piece_bytes(1000) == MIN_PIECE_BYTES
    assert sum(piece_bytes(number) for number in range(1, 1001)) < 128 * 1024 * 1024
