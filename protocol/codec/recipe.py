"""Recipes: strings that name a codec, used in offers and payload headers.

A recipe lists its stages in encoding order, joined by `+`:

    feedback    `ef` (error feedback) or `dgc` (the same with momentum correction, for sparse recipes); sender only
    sparse      `topk:p`: only a share p of a tensor's values, 0 < p < 1; `global+topk:p` of all weights together
    quantizer   `fp32`, `half`, `uniform:b` (b from 1 to 8), `step:Δ` (Δ above 0, at most 10), `sign`, `stosign`,
                `eden:r` (r from 1 to 4, or between 0 and 1), `fedzip:z=z,k=k` (a share z in k clusters, k from 2 to
                16), `klt:Δ` (with its own coder); after `topk` it defaults to `half`
    coder       `huffman` or `rc` instead of fixed lengths and Golomb codes, for codes that are not uniform;
                `context` after `topk`, if many rows keep the same columns, as in dense layers

`stc:p` is `topk:p+sign`. Examples: `fp32`, `uniform:4+rc`, `step:0.002+rc`, `ef+sign`, `eden:1`, `ef+stc:0.0025`,
`ef+global+stc:0.0025+context`, `ef+klt:0.02`, `fedzip:z=0.2,k=3`.

`plugin:NAME` is a user's codec (`protocol.plugins`), alone or after `ef`. It is parsed even where it is not installed.
"""

import re
from dataclasses import dataclass, replace
from typing import Final, Self

from bitfleet.protocol import plugins
from bitfleet.protocol.codec.base import Coder, PluginCodec, TensorCodec
from bitfleet.protocol.codec.bitpack import Bitpack
from bitfleet.protocol.codec.eden import Eden
from bitfleet.protocol.codec.floats import Half, Plain
from bitfleet.protocol.codec.golomb import Golomb
from bitfleet.protocol.codec.huffman import Huffman
from bitfleet.protocol.codec.klt import Klt
from bitfleet.protocol.codec.range_coder import ContextCoder, RangeCoder
from bitfleet.protocol.codec.sign import Sign, StochasticSign
from bitfleet.protocol.codec.sparse import Clusters, Sparse
from bitfleet.protocol.codec.together import Floats, GroupCodec, Halves, Ranges
from bitfleet.protocol.codec.uniform import Step, Uniform
from bitfleet.protocol.errors import Unsupported

DEFAULT_RECIPE: Final = "ef+sign"

STAGES: Final = (
    *("ef", "dgc"),
    *("global", "topk"),
    *("fp32", "half", "uniform", "step", "sign", "stosign", "eden", "fedzip", "klt"),
    *("huffman", "rc", "context"),
)
"""The stages that this version supports. An agent lists them in its `Birth`."""

_WARM_UP: Final = 0.25
_DECIMALS: Final = 8
_LARGEST_STEP: Final = 10
"""Far above any weight change. The next power of ten would need more digits."""

_CODERS: Final[dict[str, Coder]] = {"huffman": Huffman(), "rc": RangeCoder(), "context": RangeCoder()}
"""Coders for a quantizer's codes."""
_POSITIONS: Final[dict[str, Coder]] = {"rc": RangeCoder(), "context": ContextCoder()}
"""Coders for the positions of kept values. The default is `golomb`."""
_BITPACK: Final = Bitpack()
_GOLOMB: Final = Golomb()
_FLOATS: Final = Floats()
_RANGES: Final = Ranges()
_HALVES: Final = Halves()
_UNTUNED: Final[dict[str, TensorCodec]] = {"fp32": Plain(), "half": Half(), "sign": Sign(), "stosign": StochasticSign()}
"""Codecs hold no state beyond their parameters, so one of each is enough."""
_NUMBER: Final = r"\d?\.?\d{1,8}"
_LONG_FORM: Final = re.compile(
    rf"((?P<feedback>ef|dgc)\+)?((?P<scope>global)\+)?(topk:(?P<topk>{_NUMBER})\+)?"
    r"(?P<quantizer>fp32|half|sign|stosign|step|uniform|eden|fedzip|klt)"
    rf"(:(?P<rate>{_NUMBER})|:z=(?P<share>{_NUMBER}),k=(?P<clusters>\d{{1,2}}))?"
    r"(\+(?P<coder>huffman|rc|context))?"
)
_PLUGIN_FORM: Final = re.compile(rf"((?P<feedback>ef)\+)?(?P<plugin>{plugins.SETTING.pattern})")


@dataclass(frozen=True, slots=True)
class Recipe:
    """A parsed recipe.

    Attributes:
        quantizer: its name.
        rate: bits per value, if configurable. For `step` and `klt`, the step size.
        clusters: the number of clusters of `fedzip`.
        share: the fraction of values that are kept, 1 for all.
        together: whether `share` applies to all weights together instead of each tensor.
        coder: the entropy coder's name, empty for the default.
        feedback: the kind of error feedback, empty for none.
    """

    quantizer: str
    rate: float = 0.0
    clusters: int = 0
    share: float = 1.0
    together: bool = False
    coder: str = ""
    feedback: str = ""

    @classmethod
    def parse(cls, text: str) -> Self:
        """Read a recipe.

        Raises:
            Unsupported: a stage is unknown, or the stages cannot be combined.
        """
        if named := _PLUGIN_FORM.fullmatch(text):
            return cls(named["plugin"], feedback=named["feedback"] or "")
        match = _LONG_FORM.fullmatch(_expanded(text))
        if match is None or (match["topk"] and (match["share"] or float(match["topk"]) >= 1)):
            raise _unsupported(text)
        recipe = cls(
            quantizer=match["quantizer"],
            rate=float(match["rate"] or 0),
            clusters=int(match["clusters"] or 0),
            share=float(match["topk"] or match["share"] or 1),
            together=bool(match["scope"]),
            coder=match["coder"] or "",
            feedback=match["feedback"] or "",
        )
        if not recipe._is_valid():
            raise _unsupported(text)
        return recipe

    def __str__(self) -> str:
        return "+".join(filter(None, (self.feedback, self._scope, self._values(), self.coder)))

    @property
    def stages(self) -> frozenset[str]:
        """The stages that a device must support to use this recipe."""
        sparse = "topk" if self.is_sparse else ""
        return frozenset(filter(None, (self.feedback, self._scope, sparse, self.quantizer, self.coder)))

    @property
    def is_plugin(self) -> bool:
        """Whether `quantizer` names a user's codec."""
        return self.quantizer.startswith(plugins.PREFIX)

    @property
    def is_sparse(self) -> bool:
        """Whether most values may be sent as zero, by `topk` or `stc`."""
        return self.share < 1 and self.quantizer != "fedzip"

    @property
    def is_seeded(self) -> bool:
        """Whether the encoder and decoder need a shared seed."""
        return self.quantizer == "eden" or self.is_plugin

    @property
    def takes_steps(self) -> bool:
        """Whether weights use exactly the announced steps. This is not true of `step`, which may double them."""
        return self.quantizer == "stosign"

    @property
    def is_one_bit(self) -> bool:
        """Whether every weight is sent as a sign."""
        return self.quantizer in ("sign", "stosign") and not self.is_sparse

    @property
    def without_feedback(self) -> Self:
        """The same recipe for payloads that leave no residual, such as calibration results."""
        return replace(self, feedback="")

    def in_round(self, number: int) -> Self:
        """The recipe of round `number`, from 1: `dgc` keeps a quarter of the values, then a quarter of that, down to p.

        This is the warm-up of Y. Lin et al., "Deep Gradient Compression", ICLR 2018, arXiv 1712.01887, section 3.3: in
        the first rounds everything changes fast, and a sparse update is stale before it is sent.
        """
        if self.feedback != "dgc":
            return self
        return replace(self, share=max(self.share, round(_WARM_UP**number, _DECIMALS)))

    @property
    def weights(self) -> TensorCodec:
        """The codec of a weight tensor."""
        if self.is_plugin:
            return PluginCodec(self.quantizer)
        if not self.is_sparse:
            return self._quantizer()
        share = 1.0 if self.together else self.share  # with `global`, dropped values are already zero
        return Sparse(share, self._quantizer(), _POSITIONS.get(self.coder, _GOLOMB))

    @property
    def deltas(self) -> GroupCodec:
        """The codec for side tensor changes. It uses 8 bits, because more would soon outweigh 1-bit weights."""
        return _FLOATS if self._is_plain else _RANGES

    @property
    def absolutes(self) -> GroupCodec:
        """The codec of moments, and of every side tensor of a broadcast model: 16 bits."""
        return _FLOATS if self._is_plain else _HALVES

    @property
    def _scope(self) -> str:
        return "global" if self.together else ""

    @property
    def _is_plain(self) -> bool:
        return self.quantizer == "fp32" and not self.is_sparse

    def _quantizer(self) -> TensorCodec:
        coder = _CODERS.get(self.coder, _BITPACK)
        match self.quantizer:
            case "uniform":
                return Uniform(int(self.rate), coder, nearest=bool(self.feedback))
            case "step":
                return Step(self.rate, coder, nearest=bool(self.feedback))
            case "eden":
                return Eden(self.rate, contractive=bool(self.feedback), coder=coder)
            case "fedzip":
                return Clusters(self.share, self.clusters, _CODERS.get(self.coder, _GOLOMB))
            case "klt":
                return Klt(self.rate)
            case name:
                return _UNTUNED[name]

    def _is_valid(self) -> bool:
        """Whether the stages' parameters are in range, and the stages can be combined."""
        in_range = {
            "uniform": self.rate in range(1, 9),
            "step": 0 < self.rate <= _LARGEST_STEP,
            "klt": 0 < self.rate <= _LARGEST_STEP,
            "eden": self.rate in range(1, 5) or 0 < self.rate < 1,
            "fedzip": 2 <= self.clusters <= 16 and not self.rate,
        }.get(self.quantizer, not self.rate)
        beside_sparse = not self.is_sparse or self.quantizer in ("fp32", "half", "sign", "uniform")
        return (
            in_range
            and 0 < self.share <= 1
            and (self.quantizer == "fedzip") == bool(self.clusters)
            and beside_sparse
            and (self.is_sparse or not (self.together or self.feedback == "dgc"))
            and (self.is_sparse or self.coder != "context")
            and (not self.coder or self._has_codes() or (self.coder in _POSITIONS and self.is_sparse))
        )

    def _has_codes(self) -> bool:
        """Whether the codes are non-uniform, so that entropy coding helps."""
        return self.quantizer in ("uniform", "step", "fedzip") or (self.quantizer == "eden" and self.rate > 1)

    def _values(self) -> str:
        if self.quantizer == "fedzip":
            return f"fedzip:z={_decimal(self.share)},k={self.clusters}"
        if self.is_sparse and self.quantizer == "sign":
            return f"stc:{_decimal(self.share)}"
        quantizer = f"{self.quantizer}:{_decimal(self.rate)}" if self.rate else self.quantizer
        if not self.is_sparse:
            return quantizer
        return f"topk:{_decimal(self.share)}" + ("" if quantizer == "half" else f"+{quantizer}")


def _expanded(text: str) -> str:
    """Expand the `stc` shorthand and the default quantizer of `topk`."""
    text = re.sub(rf"stc:({_NUMBER})", r"topk:\1+sign", text)
    return re.sub(rf"(topk:{_NUMBER})(?=$|\+huffman|\+rc|\+context)", r"\1+half", text)


def _decimal(number: float) -> str:
    """Format a number without an exponent or trailing zeros."""
    return f"{number:.{_DECIMALS}f}".rstrip("0").rstrip(".")


def _unsupported(text: str) -> Unsupported:
    return Unsupported(
        f"recipe {text[:48]!r}: expected [ef|dgc+][[global+]topk:p+]quantizer[+huffman|rc|context], one of fp32,"
        " half, uniform:b, step:Δ, sign, stosign, eden:r, fedzip:z=z,k=k, klt:Δ, or stc:p; or plugin:NAME"
    )
