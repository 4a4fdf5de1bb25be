/* The message definitions: tests/conformance/v1/tables/messages-33.json as data (BF-015). */
#pragma once
#include "msgpack.h"

enum { KEYS = 60 }; /* one more than the largest key */

/* A field's value. A list holds its packed items, with their number in `integer`. An enumeration holds its word, with
 * that word's index in `integer`. */
struct value {
    int64_t integer;
    double number;
    struct span bytes;
};

struct field {
    enum kind kind;           /* NIL after the last field */
    bool optional;            /* if missing, it is 0, empty, or a preset */
    int64_t least, most;      /* an integer's range; otherwise `most` limits the length */
    double top;               /* a number's maximum; its minimum is 0 */
    const char *const *words; /* the words of an enumeration */
    const struct field *of;   /* a list's item, or a map's fields; if NULL, a map stays packed */
    const char *preset;
    double preset_number;
};

enum type {
    STATE = 1,
    BIRTH,
    TELEMETRY,
    SERVER_STATE,
    ROUND_STATE,
    OFFER,
    DECLINE,
    MANIFEST,
    NEED,
    RECEIPT,
    MODEL_OFFER,
    AGENT_OFFER,
    CLASSES,
    LOG_REQUEST,
    LOG,
    MASK_REQUEST,
    TYPES
};

/* Keys of fields, from 1. */
enum { STATE_STATUS = 1, STATE_SESSION };
enum {
    BIRTH_SESSION = 1,
    BIRTH_VERSION,
    BIRTH_PROCESSOR,
    BIRTH_CORES,
    BIRTH_MEMORY_BYTES,
    BIRTH_TRAINS,
    BIRTH_CODECS,
    BIRTH_PRECISIONS,
    BIRTH_METERS,
    BIRTH_SAMPLES,
    BIRTH_BUDGET_J_PER_DAY,
    BIRTH_INFERENCES_PER_DAY,
    BIRTH_MODEL_DIGEST,
    BIRTH_COSTS,
    BIRTH_PACKET_BYTES,
    BIRTH_MAX_LATENCY_MS,
    BIRTH_BUILD,
    BIRTH_AGENT,
    BIRTH_FAILED_AGENT,
    BIRTH_FAILED_ATTEMPT,
    BIRTH_FAILURE,
    BIRTH_TRAINS_CLASSIFIER,
    BIRTH_TRAINING_BUDGET_J_PER_DAY,
    BIRTH_CLASSES,
    BIRTH_CLASS_SOURCE,
    BIRTH_KERNELS,
    BIRTH_SENDS_LOG,
    BIRTH_FAULTS,
    BIRTH_HELPER_KEY,
    BIRTH_HELPER_SIGNATURE,
    BIRTH_HELPER_LEAST,
    BIRTH_SOURCE,
    BIRTH_RATED,
    BIRTH_ANSWERS,
    BIRTH_CAMERA,
    BIRTH_MOST_PER_DAY,
    BIRTH_HELD_BACK,
    BIRTH_GROUPS,
    BIRTH_BACKENDS,
    BIRTH_BACKEND,
    BIRTH_BUDGET,
    BIRTH_OFFERED_BUDGET,
    BIRTH_SYNC_S,
    BIRTH_BUDGET_SHARE,
    BIRTH_OFFERED_TRAINING_BUDGET,
    BIRTH_LACKS_ENERGY,
    BIRTH_FRAME_MJ,
    BIRTH_METERED_MB_PER_MONTH,
    BIRTH_STAGES,
    BIRTH_SCORE,
    BIRTH_VALIDATION_ACCURACY,
    BIRTH_IDLE_W,
    BIRTH_FRAME_COSTS,
    BIRTH_LEVELS,
    BIRTH_INSTALLATIONS,
    BIRTH_IS_PINNED,
    BIRTH_TEST_SOURCE,
    BIRTH_FILE_TEST,
    BIRTH_COMMON_TEST
};
enum { SERVER_STATE_ONLINE = 1, SERVER_STATE_FLEET, SERVER_STATE_TELEMETRY_S };
enum {
    OFFER_TASK = 1,
    OFFER_ROUND,
    OFFER_ARCHITECTURE,
    OFFER_PRECISION,
    OFFER_RECIPE,
    OFFER_BASE,
    OFFER_BASE_BYTES,
    OFFER_SHARD,
    OFFER_NONCE,
    OFFER_DEADLINE_S,
    OFFER_EPOCHS,
    OFFER_BATCH,
    OFFER_LEARNING_RATE,
    OFFER_SEED,
    OFFER_CALIBRATE_STEPS,
    OFFER_METHOD,
    OFFER_TABLE,
    OFFER_CODEC_SEED,
    OFFER_STEPS,
    OFFER_BROADCAST,
    OFFER_CODEC_STEPS,
    OFFER_JOB,
    OFFER_FEATURES,
    OFFER_CLASSES,
    OFFER_CLIP,
    OFFER_VOTE_STEP,
    OFFER_HELPERS,
    OFFER_LANE_BITS,
    OFFER_ROUND_ID,
    OFFER_BACKBONE,
    OFFER_HELD_OUT,
    OFFER_HELD_OUT_BYTES,
    OFFER_MOST_STEPS,
    OFFER_PICTURES,
    OFFER_BACKGROUND,
    OFFER_RUNGS,
    OFFER_TEACHERS,
    OFFER_MAY_WAIT,
    OFFER_IS_SETUP,
    OFFER_TURNS,
    OFFER_MOST_TURNED,
    OFFER_PROBES,
    OFFER_PLAIN_SOURCE,
    OFFER_FOLDS,
    OFFER_STORED_SUMS,
    OFFER_WANTS_REPORT,
    OFFER_TEST_SOURCE
};
enum { DECLINE_TASK = 1, DECLINE_REASON, DECLINE_DETAIL, DECLINE_RETRY_AFTER_S, DECLINE_DEVICES };
enum {
    MANIFEST_TASK = 1,
    MANIFEST_NONCE,
    MANIFEST_ROUND,
    MANIFEST_BASE,
    MANIFEST_DIGEST,
    MANIFEST_PAYLOAD_BYTES,
    MANIFEST_CHUNK_BYTES,
    MANIFEST_SAMPLES,
    MANIFEST_LOSS,
    MANIFEST_ACCURACY,
    MANIFEST_TRAIN_S,
    MANIFEST_ENERGY_MJ,
    MANIFEST_ENERGY_SOURCE,
    MANIFEST_FETCHED_BYTES,
    MANIFEST_SPENT,
    MANIFEST_UNASKED,
    MANIFEST_SEEDS
};
enum { NEED_TASK = 1, NEED_MISSING };
enum { RECEIPT_TASK = 1, RECEIPT_ROUND, RECEIPT_DIGEST, RECEIPT_OUTCOME, RECEIPT_REFUSAL, RECEIPT_REASON };
enum {
    MODEL_OFFER_VERSION = 1,
    MODEL_OFFER_ARCHITECTURE,
    MODEL_OFFER_PRECISION,
    MODEL_OFFER_DIGEST,
    MODEL_OFFER_MODEL_BYTES,
    MODEL_OFFER_REASON,
    MODEL_OFFER_HELD_OUT,
    MODEL_OFFER_HELD_OUT_BYTES,
    MODEL_OFFER_MOST_PER_DAY,
    MODEL_OFFER_PICTURES,
    MODEL_OFFER_BACKEND,
    MODEL_OFFER_BUDGET,
    MODEL_OFFER_TRAINING_BUDGET,
    MODEL_OFFER_SENT_J_PER_MB,
    MODEL_OFFER_RECEIVED_J_PER_MB,
    MODEL_OFFER_LABELS_HELD_BACK,
    MODEL_OFFER_IS_PINNED
};
enum { HEAD_VERSION = 1, HEAD_TYPE, HEAD_SENDER, HEAD_BOOT, HEAD_SEQUENCE, HEAD_TIME_MS, HEAD_BODY };
enum { PAYLOAD_ARCHITECTURE = 1, PAYLOAD_RECIPE, PAYLOAD_PRECISION, PAYLOAD_CONTENT, PAYLOAD_PICTURES, PAYLOAD_SEED };

extern const struct field *const MESSAGES[TYPES];
extern const struct field HEAD[];           /* of an envelope */
extern const struct field PAYLOAD_HEADER[]; /* BF-040 */

/* Read a map from the front of `rest`. Returns false if there is none, or a field is missing or out of bounds. */
bool message_read(struct span *rest, const struct field *fields, struct value values[KEYS]);

/* Write a map with all fields; false if one is out of bounds, or the buffer is full. */
bool message_write(struct writer *writer, const struct field *fields, const struct value values[KEYS]);
