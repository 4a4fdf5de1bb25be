"""The formats of outputs, and the endings that their names may have."""

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bitfleet.protocol.errors import ExpectedError


class OutputError(ExpectedError):
    """An output cannot be written under this name, or not now. Nothing was changed."""


@dataclass(frozen=True)
class Format:
    """The first of the `endings` is the usual one. If it `needs_ending`, a name without one is rejected too."""

    name: str
    endings: tuple[str, ...]
    needs_ending: bool = False


ONNX: Final = Format("ONNX", (".onnx",))
NESTED: Final = Format("a nested file", (".bfn", ".bin"))
WEIGHTS: Final = Format("bitfleet's weights", (".bf", ".bin"))
CSV: Final = Format("CSV", (".csv",), needs_ending=True)
HTML: Final = Format("HTML", (".html", ".htm"), needs_ending=True)
JSON: Final = Format("JSON", (".json", ".txt"))
MARKDOWN: Final = Format("Markdown", (".md", ".txt"))
CHART: Final = Format("a chart", (".svg", ".png"), needs_ending=True)
DISK_IMAGE: Final = Format("a disk image", (".img", ".zst"))
TAR: Final = Format("tar", (".tar", ".tgz", ".gz"))

_MODEL_ENDINGS: Final = (
    ".bf .bfn .bin .blob .ckpt .dlc .engine .gguf .h5 .hef .keras .mlmodel .mlpackage .mnn .ncnn .npy .npz .onnx .ort"
    " .param .pb .pkl .plan .pt .pte .pth .rknn .safetensors .tflite .torchscript .trt"
)
_TEXT_ENDINGS: Final = ".csv .docx .htm .html .json .md .ods .parquet .py .toml .tsv .txt .xls .xlsx .xml .yaml .yml"
_PICTURE_ENDINGS: Final = ".bmp .gif .jpeg .jpg .mp4 .pdf .png .svg .tif .tiff .webp"
_ARCHIVE_ENDINGS: Final = ".7z .bz2 .deb .gz .img .iso .rar .tar .tgz .xz .zip .zst"
KNOWN_ENDINGS: Final = frozenset(f"{_MODEL_ENDINGS} {_TEXT_ENDINGS} {_PICTURE_ENDINGS} {_ARCHIVE_ENDINGS}".split())
"""Endings that promise a format. Others, as in `model.v2`, are just part of a name."""


def check_ending(path: Path, form: Format) -> None:
    """Raise OutputError if the name promises another format."""
    ending = path.suffix.lower()
    if ending in form.endings:
        return
    if form.needs_ending:
        raise OutputError(f"{path}: expected a name that ends in {' or '.join(form.endings)}")
    if ending in KNOWN_ENDINGS:
        raise OutputError(f"{path}: the format is {form.name}, not {path.suffix}: name it {path.stem}{form.endings[0]}")


def check_folder_name(folder: Path) -> None:
    """Raise OutputError if a folder for outputs would get the name of a file, or is one."""
    if folder.is_dir():
        return
    if folder.exists():
        raise OutputError(f"{folder}: is a file: expected a folder")
    if folder.suffix.lower() in KNOWN_ENDINGS:
        raise OutputError(f"{folder}: this writes a folder, not a {folder.suffix} file: name it {folder.stem}")
