"""A device's votes on its update (BF-115), and the masks that hide them from the aggregator (BF-120 to BF-122).

Feature sums are masked in the same way (BF-136).

Each call draws new votes and masks, so only the result of one call may ever be sent.
"""

from collections.abc import Iterable
from os import urandom

from bitfleet.protocol.classifier import feature_sums
from bitfleet.protocol.codec.payload import Header
from bitfleet.protocol.errors import RemoteProtocolError
from bitfleet.protocol.model.architecture import Tensors
from bitfleet.protocol.model.precision import UInt8
from bitfleet.protocol.privacy import masked_payloads, votes
from bitfleet.protocol.privacy.masked_payloads import MaskedSumsHeader, mask_votes, terms_of, terms_of_sums
from bitfleet.protocol.privacy.masks import SEED_BYTES
from bitfleet.protocol.privacy.sealing import LENGTHS, Origin, check_helper
from bitfleet.protocol.wire.membership import Identity
from bitfleet.protocol.wire.messages import Offer
from bitfleet.protocol.wire.signing import SigningKey
from bitfleet.protocol.wire.tasks import content_of


def vote(offer: Offer, update: Tensors) -> bytes:
    """The payload of an update's votes."""
    return votes.encode(*_drawn(offer, update))


def masked_vote(
    offer: Offer, update: Tensors, base: Tensors, fleet: str, device: str, key: SigningKey
) -> tuple[bytes, bytes]:
    """The payload of an update's masked votes, and the seeds of their masks, encrypted for the offer's helpers.

    `base` is the model that the update changes.
    """
    header, drawn = _drawn(offer, update)
    origin = _origin(offer, offer.lane_bits, fleet, device, terms_of(offer, base))
    return mask_votes(header, drawn, offer.helpers, origin, key, urandom(SEED_BYTES * len(offer.helpers)))


def masked_sums_of(offer: Offer, payload: bytes, fleet: str, device: str, key: SigningKey) -> tuple[bytes, bytes]:
    """Like `masked_vote`, but for feature sums. `payload` holds the unmasked sums."""
    found, sums = feature_sums.read(payload)
    header = MaskedSumsHeader(found.backbone, found.source, found.inputs, len(offer.classes))
    origin = _origin(offer, masked_payloads.SUMS_LANE_BITS, fleet, device, terms_of_sums(offer))
    return masked_payloads.mask_sums(header, sums, offer.helpers, origin, key, urandom(SEED_BYTES * len(offer.helpers)))


def _origin(offer: Offer, lane_bits: int, fleet: str, device: str, terms: bytes) -> Origin:
    of_round = offer.job, offer.round, offer.round_id, lane_bits
    return Origin(fleet, *of_round, device, offer.task, digest=b"", terms=terms)


def objection_to_helpers(offer: Offer, fleet: str, trusted: Iterable[Identity]) -> str:
    """Return why an offer is unacceptable, or an empty string if the update is masked for every trusted helper."""
    try:
        for helper in offer.helpers:
            check_helper(helper, fleet)
    except RemoteProtocolError as error:
        return str(error)
    is_masked = offer.backbone or (offer.clip and offer.lane_bits)
    if offer.helpers and not (is_masked and len(offer.round_id) == LENGTHS[0]):
        return "it names helpers, but does not ask for masked votes or sums"
    masked_for = {Identity(helper.name, helper.identity) for helper in offer.helpers}
    missing = [helper.name for helper in trusted if helper not in masked_for]
    return f"its update would not be masked for {' and '.join(missing)} (helpers)" if missing else ""


def _drawn(offer: Offer, update: Tensors) -> tuple[Header, UInt8]:
    header = Header(offer.architecture, offer.recipe, offer.precision, content_of(offer), pictures=0)
    return header, votes.cast(header, update, offer.clip, offer.vote_step, urandom)
