"""The part of a picture that a network sees."""

from bitfleet.protocol.model.architecture import Shape, crop_of

Size = tuple[int, int]
"""Width and height."""
Box = tuple[float, float, float, float]
"""Left, top, right and bottom."""


def crop_box(size: tuple[float, float], input_shape: Shape) -> Box:
    """Return the whole of a picture of this size, or its centre if the network specifies a crop."""
    picture_width, picture_height = size
    _, height, width = input_shape
    crop = crop_of(input_shape)
    if not crop:
        return 0, 0, picture_width, picture_height
    scale = min(picture_width / width, picture_height / height) * crop / 100
    left = max(0, picture_width - width * scale) / 2
    top = max(0, picture_height - height * scale) / 2
    return left, top, picture_width - left, picture_height - top
