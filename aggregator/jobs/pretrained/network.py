"""Load a fleet's initial model: a pretrained backbone with an empty classifier.

The network's `config.json` describes how timm preprocessed pictures for evaluation. Devices do the same.

Files from Hugging Face go into its standard cache, which other programs share. Its client honours HF_ENDPOINT, HF_HOME,
HF_HUB_OFFLINE, HF_TOKEN and the usual proxy variables.
"""

import json
import logging
import os
import re
import warnings
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from hashlib import file_digest
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final, Literal, Self

import numpy as np
import yaml

from bitfleet.aggregator.errors import StartError, of_file
from bitfleet.aggregator.jobs.pretrained.layout import with_layout
from bitfleet.aggregator.jobs.pretrained.retry_limit import RetryLimit, WaitTooLong
from bitfleet.common.number_formats import span
from bitfleet.export.errors import ExportError
from bitfleet.export.foreign.adopt import adopt
from bitfleet.export.foreign.backbones import Recognised, adopt_cut, adopt_dinov2, recognise_network
from bitfleet.export.foreign.checkpoint import READERS, read_checkpoint, reader_by_content
from bitfleet.export.foreign.preprocess import Preprocessing
from bitfleet.export.weights import Weights
from bitfleet.protocol.codec.payload import MAGIC
from bitfleet.protocol.model.architecture import Role, Shape
from bitfleet.protocol.networks import DEFAULT_NETWORK, PRETRAINED
from bitfleet.protocol.networks.mobilenet import MOBILENET_V2
from bitfleet.protocol.networks.pretrained import Source
from bitfleet.protocol.networks.spec import CLASSIFIER
from bitfleet.protocol.text import printable

MAIN: Final = "main"
_PART: Final = r"[A-Za-z0-9][\w.-]*"
_NAME: Final = re.compile(rf"({_PART}/{_PART})(?:@([\w./-]+))?", re.ASCII)
_CHECKPOINTS: Final = tuple(READERS)
_SHA256: Final = re.compile("[0-9a-f]{64}")
_NOT_PUBLIC: Final = frozenset({401, 403, 404})
"""These status codes are treated alike, because the hub does not distinguish private from missing repositories."""
_BUSY: Final = frozenset({408, 429, 500, 502, 503, 504})
_LONGEST_TIMEOUT_S: Final = 7 * 86_400
"""People write "never" as a huge timeout, but the client's sockets overflow above 24 days."""


class Unreachable(StartError):
    """The hub does not deliver a file, which is not cached either."""


@dataclass(frozen=True, slots=True)
class Repository:
    """A repository on the hub: `OWNER/NAME`, and a branch, tag or commit."""

    name: str
    revision: str = MAIN

    @classmethod
    def parse(cls, text: str) -> Self | None:
        """Parse `OWNER/NAME[@REVISION]`. Return None for anything else, including the path of a weights file."""
        match = None if text.lower().endswith((".bf", *_CHECKPOINTS)) else _NAME.fullmatch(text)
        return cls(match[1], match[2] or MAIN) if match else None

    @property
    def page(self) -> str:
        """The URL of the repository's web page."""
        return f"{_client().constants.ENDPOINT}/{self.name}"

    def place(self, file: str) -> Path:
        """Return the path of a commit's file in the cache. Users can also copy the file there by hand."""
        folder = f"models--{self.name.replace('/', '--')}"
        return Path(_client().constants.HF_HUB_CACHE, folder, "snapshots", self.revision, file)

    def fetch(self, file: str, sha256: str = "") -> Path:
        """Return the local path of a file, downloading it if necessary.

        Args:
            file: the file's name in the repository.
            sha256: the expected digest. If it is empty, the hub is queried even for cached files.

        Raises:
            Unreachable: the file is not cached and the hub does not deliver it.
            StartError: the file cannot be stored, or is damaged.
        """
        path = self._cached(file)
        if path is None or not sha256:
            limit = RetryLimit()
            try:
                metadata, token = self._metadata(file, limit, waits=path is None)
            except Unreachable:
                if path is None:
                    raise
            else:
                path = self._download(file, limit, token=token)
                sha256 = sha256 or metadata.etag or ""
        if _SHA256.fullmatch(sha256) and _digest(path) != sha256:
            raise StartError(f"{path.resolve()} is damaged, or not {file} of {self.name}: delete it and start again")
        return path

    def _cached(self, file: str) -> Path | None:
        """A commit's file is found without the client's downloader, which takes long to import."""
        if os.path.isfile(self.place(file)):  # noqa: PTH113 (this one does not raise PermissionError)
            return self.place(file)
        found = _client().try_to_load_from_cache(self.name, file, revision=self.revision)
        return Path(found) if isinstance(found, str) else None

    def _metadata(
        self, file: str, limit: RetryLimit, *, waits: bool, token: Literal[False] | None = None
    ) -> tuple[Any, Literal[False] | None]:
        """Fetch a file's latest commit and, for large files, its SHA-256. Also return the `token` that worked.

        None stands for the user's token. An expired one is rejected even for public files, so False is tried next.
        With `waits`, a busy hub is asked again.
        """
        client = _client()
        url = client.hf_hub_url(self.name, file, revision=self.revision)
        timeout_s = client.constants.HF_HUB_ETAG_TIMEOUT
        try:
            with limit.applied():
                return client.get_hf_file_metadata(url, token=token, timeout=timeout_s, retry_on_errors=waits), token
        except Exception as error:  # from httpx or httpx2, depending on the client's version
            if isinstance(error, OSError) and error.filename:
                raise _unusable_cache(error) from error
            status = _status_of(error)
            if status == HTTPStatus.UNAUTHORIZED and token is None and client.get_token():
                return self._metadata(file, limit, waits=waits, token=False)
            if status in _NOT_PUBLIC:
                rejected = ", and the hub rejected your token" if token is False else ""
                raise Unreachable(f"{url} {self._denial(status)}{rejected}") from error
            raise Unreachable(f"{url} cannot be reached {_reason(error)}") from error

    def _denial(self, status: int) -> str:
        if any(self.revision == source.commit for source in SOURCES.values()):
            return f"is blocked (status {status}), perhaps by a web filter or proxy"
        return f"does not exist or is not public, and there is no folder {self.name}"

    def _download(self, file: str, limit: RetryLimit, *, token: Literal[False] | None) -> Path:
        """Ask for the branch, not its commit: only then does the client record the commit, and find it offline."""
        client = _client()
        try:
            # The client warns of low disk space, which is reported as an error below.
            with limit.applied(hub_has_responded=True), warnings.catch_warnings(action="ignore"):
                return Path(client.hf_hub_download(self.name, file, revision=self.revision, token=token))
        except Exception as error:
            if isinstance(error, OSError) and error.errno:
                raise _unusable_cache(error) from error
            if _status_of(error) in _BUSY:
                raise Unreachable(f"the download of {file} from {self.page} failed {_reason(error)}") from error
            raise Unreachable(
                f"the download of {file} from {self.page} was interrupted: start again. If that fails too, a firewall"
                " may block the hub's storage servers"
            ) from error


def _client() -> Any:
    """Import the hub's client, which reads its environment variables at import time."""
    os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"
    import huggingface_hub.constants  # noqa: PLC0415 (only a new fleet needs it)

    for name in ("HF_HUB_ETAG_TIMEOUT", "HF_HUB_DOWNLOAD_TIMEOUT"):
        setattr(huggingface_hub.constants, name, min(getattr(huggingface_hub.constants, name), _LONGEST_TIMEOUT_S))
    for name in ("huggingface_hub", "httpx", "httpx2"):
        logging.getLogger(name).setLevel(logging.ERROR)
    return huggingface_hub


def _status_of(error: BaseException | None) -> int:
    """Return the HTTP status behind an error or its causes, or 0."""
    if error is None:
        return 0
    if isinstance(error, WaitTooLong):
        return error.status
    response = getattr(error, "response", None)
    return _status_of(error.__cause__) if response is None else int(response.status_code)


def _reason(error: Exception) -> str:
    status = _status_of(error)
    if not status:
        first_line, _, _ = str(error).partition("\n")
        return f"({first_line})"
    if isinstance(error, WaitTooLong):
        return f"(status {status}), and the hub asks to try again in {span(error.wait_s)}"
    return f"(status {status})"


def _unusable_cache(error: OSError) -> StartError:
    folder = Path(_client().constants.HF_HUB_CACHE)
    return StartError(f"{folder}: {of_file(error, folder)}; set HF_HOME to use another folder")


def _digest(path: Path) -> str:
    with path.open("rb") as content:
        return file_digest(content, "sha256").hexdigest()


CONFIG: Final = "config.json"
WEIGHTS: Final = "model.safetensors"
_OLDER_WEIGHTS: Final = "pytorch_model.bin"
"""What repositories from before safetensors have instead."""

SOURCES: Final = {source.repository: source for network in PRETRAINED.values() for source in network.sources}
"""The weights whose digests and licences are known, by their names on the hub."""
_BY_MODEL_TYPE: Final = {network.source.config["architecture"]: network for network in PRETRAINED.values()}
DEFAULT: Final = Repository(DEFAULT_NETWORK.source.repository, DEFAULT_NETWORK.source.commit)
DEFAULT_SHA256: Final = DEFAULT_NETWORK.source.sha256
DEFAULT_LICENCE: Final = DEFAULT_NETWORK.source.licence
DEFAULT_CONFIG: Final = DEFAULT_NETWORK.source.config
DEFAULT_ARCHITECTURE: Final = DEFAULT_NETWORK.imported
SPARE: Final = 1000
"""Outputs reserved for the devices' classes. Each adds 2 kB to a file and no measurable time."""
_MOBILENET_WIDTHS: Final = re.compile(r"mobilenetv2_\d{3}")
_GREY: Final = {"mean": (0.449,), "std": (0.226,)}
"""ImageNet's normalisation, averaged over the colours."""


@dataclass(frozen=True, slots=True)
class Pretrained:
    """A pretrained network.

    Attributes:
        weights: full-precision weights. The classifier's are all 0.
        source: the URL or folder that it was loaded from.
        licence: the licence that its authors state, or an empty string.
    """

    weights: Weights = field(repr=False)
    source: str
    licence: str


def repository_of(start: Path) -> Repository | None:
    """Return the repository that `start` names, or None if it is a file or folder."""
    return None if start.exists() else Repository.parse(str(start))


def is_checkpoint(start: Path) -> bool:
    """Whether a path is a file other than our weights files. Only one that cannot be read is judged by its name."""
    with suppress(OSError, ExportError):
        if reader_by_content(start):
            return True
        with start.open("rb") as file:
            return file.read(len(MAGIC)) != MAGIC and start.suffix.lower() != ".bf"
    return start.name.lower().endswith(_CHECKPOINTS) and not start.is_dir()


def weights_in(folder: Path) -> Path:
    """Return the path of a folder's weights, which may be missing."""
    is_older = (folder / _OLDER_WEIGHTS).is_file() and not (folder / WEIGHTS).is_file()
    return folder / (_OLDER_WEIGHTS if is_older else WEIGHTS)


def load(start: Path) -> Pretrained:
    """Load a network from a checkpoint, a folder with `config.json` and `model.safetensors`, or the hub.

    Raises:
        StartError: the network is unavailable or unsupported.
    """
    repository = repository_of(start)
    if repository is None:
        return _of_checkpoint(start) if is_checkpoint(start) else _of_folder(start)
    if repository.revision == MAIN and (known := SOURCES.get(repository.name)):
        return _adopted(known.config, _load_checkpoint(pinned_weights(known)), repository.page, known.licence)
    try:
        config = _configuration(repository.fetch(CONFIG), repository.page)  # check before the large download
        weights = _fetch_weights(repository)
    except Unreachable as error:
        raise StartError(
            f"{error}: on a machine with internet, download {CONFIG} and {WEIGHTS} from {repository.page}, copy them"
            " into a folder here, and give that as --start"
        ) from error
    licence = ""
    with suppress(StartError):
        licence = licence_in(repository.fetch(CARD))
    return _adopted(config, _load_checkpoint(weights), repository.page, licence)


def _fetch_weights(repository: Repository) -> Path:
    try:
        return repository.fetch(WEIGHTS)
    except Unreachable as error:
        if _status_of(error) in _BUSY:
            raise
        with suppress(Unreachable):
            return repository.fetch(_OLDER_WEIGHTS)
        raise


def pinned_weights(source: Source) -> Path:
    """Return the file of known weights. Raise StartError, with advice, if it cannot be had."""
    repository = Repository(source.repository, source.commit)
    try:
        return repository.fetch(WEIGHTS, source.sha256)
    except Unreachable as error:
        place = repository.place(WEIGHTS)
        with suppress(OSError):
            place.parent.mkdir(parents=True, exist_ok=True)
        raise StartError(
            f"{error}: download that file on a machine with internet, copy it to {place}, and start again. Or put it"
            f" into any folder with its {CONFIG}, and give that as --start, or as start in the settings"
        ) from error


def _of_folder(folder: Path) -> Pretrained:
    weights = weights_in(folder)
    for file in (folder / CONFIG, weights):
        if not file.is_file():
            raise StartError(
                f"start = {str(folder)!r}: the folder has no {file.name}: copy it from the same source as the"
                " other files"
            )
    config = _configuration(folder / CONFIG, str(folder))
    return _adopted(config, _load_checkpoint(weights), str(folder), licence_beside(folder))


def _of_checkpoint(file: Path) -> Pretrained:
    """Without timm's `config.json` beside it, a network is assumed to have been trained on ImageNet's normalisation."""
    found = _load_checkpoint(file)
    config = dict(found.network.source.config)
    if found.input_shape:
        config |= {"input_size": found.input_shape} | (_GREY if found.input_shape[0] == 1 else {})
    with suppress(StartError, OSError):  # training scripts have other files of that name
        beside = _configuration(file.with_name(CONFIG), str(file))
        if file.name == WEIGHTS or beside["architecture"] == config["architecture"]:
            config |= beside
    return _adopted(config, found, str(file), licence_beside(file))


def _load_checkpoint(file: Path) -> Recognised:
    try:
        return recognise_network(read_checkpoint(file))
    except ExportError as error:
        raise StartError(str(error)) from error
    except OSError as error:
        raise StartError(f"{file}: {error.strerror}") from error


def _configuration(path: Path, source: str) -> Mapping[str, Any]:
    """Read and flatten timm's configuration; raise StartError if it is damaged or the network is unsupported."""
    try:
        read = json.loads(path.read_bytes())
        config = {**read, **read.get("pretrained_cfg", {})}
    except (ValueError, TypeError, AttributeError, RecursionError) as error:
        raise StartError(f"{path} is damaged, or describes no network: download it again") from error
    family = config.get("architecture") or config.get("model_type") or "of an unknown kind"
    if _MOBILENET_WIDTHS.fullmatch(str(family)):
        family = MOBILENET_V2.source.config["architecture"]
    if str(family) not in _BY_MODEL_TYPE:
        expected = ", ".join(_BY_MODEL_TYPE)
        raise StartError(f"{source} is {family}: expected one of {expected}, for example {DEFAULT.name}")
    if "architecture" not in config:  # only timm's file says how to prepare pictures
        return _BY_MODEL_TYPE[family].source.config
    return {**config, "architecture": family}


def _adopted(config: Mapping[str, Any], found: Recognised, source: str, licence: str) -> Pretrained:
    try:
        shape, crop, preprocessing = _pictures(config)
    except (KeyError, TypeError, ValueError, OverflowError, ExportError) as error:
        raise StartError(
            f"{source}: {CONFIG} does not say how to prepare pictures: expected input_size, crop_pct, mean and std as"
            " timm writes them"
        ) from error
    network = _BY_MODEL_TYPE[config["architecture"]]
    checkpoint = found.checkpoint
    if found.input_shape and shape == network.source.config["input_size"]:
        shape = found.input_shape  # timm writes its usual size even after the first layer was replaced for CIFAR
    try:
        if network.is_frozen:
            made = adopt_dinov2(checkpoint.arrays, preprocessing, shape, SPARE)
        elif network.whole_families:
            made = adopt(checkpoint, preprocessing, input_shape=shape, classes=SPARE, crop=crop).weights
        else:
            made = with_layout(
                adopt_cut(network, checkpoint.arrays, preprocessing, _at_most(network.pixels, shape), SPARE)
            )
    except ExportError as error:
        raise StartError(f"{source}: {error}") from error
    name = f"{CLASSIFIER}.{Role.WEIGHT}"
    empty = made.tensors | {name: np.zeros_like(made.tensors[name])}
    return Pretrained(replace(made, tensors=empty), source, licence)


def _at_most(pixels: int, shape: Shape) -> Shape:
    """Shrink an input shape to this width, keeping its aspect ratio."""
    widest = max([pixels, *shape[2:]])
    return (*shape[:1], *(round(edge * pixels / widest) for edge in shape[1:]))


def _pictures(config: Mapping[str, Any]) -> tuple[Shape, int, Preprocessing]:
    """Return the input shape, the crop in percent, and the normalisation."""
    mean, deviation = (",".join(map(str, config[key])) for key in ("mean", "std"))
    crop = 0 if config.get("crop_mode") == "squash" else round(100 * config["crop_pct"])
    return tuple(map(int, config["input_size"])), crop, Preprocessing.parse(f"{mean}/{deviation}")


def resized_network(folder: Path, pixels: int) -> Path:
    """Make a folder with the default network, for smaller pictures."""
    config: Mapping[str, object] = {**DEFAULT_CONFIG, "input_size": (3, pixels, pixels)}
    folder.mkdir()
    (folder / CONFIG).write_text(json.dumps(config), encoding="utf-8")
    (folder / CARD).write_text(f"license: {DEFAULT_LICENCE}\n", encoding="utf-8")
    (folder / WEIGHTS).symlink_to(DEFAULT.fetch(WEIGHTS, DEFAULT_SHA256))
    return folder


# --- the licence in a model card: the YAML at the top of a repository's README.md ---

CARD: Final = "README.md"
MAX_CHARACTERS: Final = 200_000
"""The YAML of a card with many benchmark results is half as long."""
MAX_LICENCE: Final = 200
_FRONT_MATTER: Final = re.compile(r"(?:\s*---[ \t]*\n)?(.*?)(?:^---|\Z)", re.DOTALL | re.MULTILINE)
_LICENCE_LINES: Final = re.compile(r"^licen[sc]e(?:_name)?:.*(?:\n[ -].*)*", re.MULTILINE)


def licence_beside(start: Path) -> str:
    """Return the licence in the card of a folder, or of a file's folder. Empty if there is none."""
    card = start / CARD if start.is_dir() else start.with_name(CARD)
    try:
        return licence_in(card) if card.is_file() else ""
    except OSError:
        return ""


def licence_in(card: Path) -> str:
    """Only the licence's own lines are parsed, so that a mistake elsewhere in the card does not lose it."""
    with card.open(encoding="utf-8-sig", errors="replace") as file:
        front = _FRONT_MATTER.match(file.read(MAX_CHARACTERS))
    try:
        facts = yaml.safe_load("\n".join(_LICENCE_LINES.findall(front[1] if front else "")))
    except (yaml.YAMLError, ValueError, RecursionError):
        return ""
    if not isinstance(facts, dict):
        return ""
    names = _texts(facts.get("license") or facts.get("licence"))
    if own_names := _texts(facts.get("license_name")):
        names = [name for name in names if name != "other"] + own_names
    return printable(", ".join(dict.fromkeys(names)))[:MAX_LICENCE]


def _texts(value: object) -> list[str]:
    return [each.strip() for each in (value if isinstance(value, list) else [value]) if isinstance(each, str)]
