#include "messages.h"

#include <math.h>
#include <string.h>

/* Initializers for the fields. */
#define A_FLAG .kind = FLAG
#define TEXT_TO(top_) .kind = TEXT, .most = (top_)
#define BYTES_TO(top_) .kind = BYTES, .most = (top_)
#define INTEGER_IN(least_, most_) .kind = INTEGER, .least = (least_), .most = (most_)
#define NUMBER_TO(top_) .kind = NUMBER, .top = (top_)
#define LIST_TO(most_, of_) .kind = LIST, .most = (most_), .of = (of_)
#define ONE_OF(words_) .kind = TEXT, .most = 32, .words = (words_)
#define LATER .optional = true
#define POWER(exponent) ((int64_t)1 << (exponent))
#define COUNT INTEGER_IN(0, POWER(40))
#define ROUND INTEGER_IN(0, POWER(31))
#define PAYLOAD_BYTES INTEGER_IN(1, POWER(30))
#define DIGEST BYTES_TO(32)
#define ENERGY NUMBER_TO(1e15)
#define SECONDS NUMBER_TO(1e9)

static const char *const STATUSES[] = {"online", "offline", "sleeping", "throttled", "safe-mode", NULL};
static const char *const SOURCES[] = {"measured", "modelled", NULL};
static const char *const OUTCOMES[] = {"accepted", "refused", NULL};
static const char *const PURPOSES[] = {"up", "down", "training", "inference", "idle", NULL};
static const char *const REASONS[] = {"busy",       "sleeping",        "throttled",   "safe-mode", "no-data",
                                      "no-trainer", "training-failed", "unsupported", "no-space",  "download-failed",
                                      NULL};

static const struct field TEXT_16 = {TEXT_TO(16)}, TEXT_64 = {TEXT_TO(64)}, CLASS = {TEXT_TO(255)}, LOG_LINE = {TEXT_TO(1000)};
static const struct field CODEC_STEP = {NUMBER_TO(1e30)};
static const struct field COST_FIELDS[] = {{0}, {TEXT_TO(16)}, {NUMBER_TO(1e9)}, {ENERGY}, {ONE_OF(SOURCES)}, {0}};
static const struct field SPENT_FIELDS[] = {{0}, {ONE_OF(PURPOSES)}, {ENERGY}, {ONE_OF(SOURCES)}, {0}};
static const struct field STEP_FIELDS[] = {{0}, {DIGEST}, {DIGEST}, {PAYLOAD_BYTES}, {0}};
static const struct field FAULT_FIELDS[] = {{0}, {TEXT_TO(24)}, {TEXT_TO(400)}, {0}};
static const struct field COST = {.kind = MAP, .of = COST_FIELDS};
static const struct field SPENT = {.kind = MAP, .of = SPENT_FIELDS};
static const struct field STEP = {.kind = MAP, .of = STEP_FIELDS};
static const struct field HELPER_FIELDS[] = {{0}, {TEXT_TO(64)}, {DIGEST}, {DIGEST}, {BYTES_TO(64)}, {0}};
static const struct field HELPER = {.kind = MAP, .of = HELPER_FIELDS};
static const struct field TEACHER_FIELDS[] = {
    {0}, {DIGEST}, {DIGEST}, {INTEGER_IN(1, POWER(30))}, {DIGEST}, {INTEGER_IN(1, POWER(30))}, {COUNT}, {SECONDS}, {0}};
static const struct field TEACHER = {.kind = MAP, .of = TEACHER_FIELDS};
static const struct field STORED_SUMS_FIELDS[] = {
    {0}, {DIGEST, LATER}, {DIGEST, LATER}, {DIGEST, LATER}, {A_FLAG, LATER}, {0}};
static const struct field STORED_SUMS = {.kind = MAP, .of = STORED_SUMS_FIELDS};
static const struct field RUNG = {TEXT_TO(32)};
static const struct field FAULT = {.kind = MAP, .of = FAULT_FIELDS};
static const struct field ANSWERS_FIELDS[] = {{0}, {INTEGER_IN(0, 9999)}, {INTEGER_IN(0, 9999)}, {COUNT}, {0}};
static const struct field ANSWERS = {.kind = MAP, .of = ANSWERS_FIELDS};
static const struct field STAGE_FIELDS[] = {{0}, {TEXT_TO(16)}, {COUNT}, {COUNT}, {COUNT}, {COUNT}, {0}};
static const struct field STAGE = {.kind = MAP, .of = STAGE_FIELDS};
static const struct field BACKEND_FIELDS[] = {
    {0}, {TEXT_TO(16)}, {TEXT_TO(24)}, {INTEGER_IN(1, 4096)}, {NUMBER_TO(1e9), LATER}, {ENERGY, LATER},
    {ONE_OF(SOURCES), LATER, .preset = "modelled"}, {NUMBER_TO(1), LATER}, {TEXT_TO(220), LATER}, {A_FLAG, LATER}, {0}};
static const struct field BACKEND = {.kind = MAP, .of = BACKEND_FIELDS};
static const struct field FRAME_COST_FIELDS[] = {{0}, {INTEGER_IN(1, POWER(16))}, {ENERGY}, {0}};
static const struct field FRAME_COST = {.kind = MAP, .of = FRAME_COST_FIELDS};
static const struct field INSTALLED_FIELDS[] = {
    {0}, {INTEGER_IN(1, POWER(40))}, {SECONDS}, {TEXT_TO(16)}, {ROUND}, {TEXT_TO(16)}, {DIGEST}, {DIGEST}, {0}};
static const struct field INSTALLED = {.kind = MAP, .of = INSTALLED_FIELDS};
static const struct field FILE_TEST_FIELDS[] = {
    {0}, {INTEGER_IN(0, 1000)}, {INTEGER_IN(0, 1000)}, {COUNT}, {COUNT, LATER}, {COUNT, LATER}, {COUNT, LATER},
    {LIST_TO(1000, &ANSWERS), LATER}, {0}};
static const struct field FILE_TEST = {.kind = MAP, .of = FILE_TEST_FIELDS};
static const struct field LABEL = {INTEGER_IN(0, 9999)};
static const struct field COMMON_TEST_FIELDS[] = {
    {0}, {INTEGER_IN(1, 200)}, {INTEGER_IN(0, 200)}, {LIST_TO(200, &LABEL)}, {0}};
static const struct field COMMON_TEST = {.kind = MAP, .of = COMMON_TEST_FIELDS};

/* A field's index is its key. */
static const struct field STATE_FIELDS[] = {{0}, {ONE_OF(STATUSES)}, {COUNT}, {0}};
static const struct field BIRTH_FIELDS[] = {
    [BIRTH_SESSION] = {COUNT},
    [BIRTH_VERSION] = {TEXT_TO(32)},
    [BIRTH_PROCESSOR] = {TEXT_TO(128)},
    [BIRTH_CORES] = {INTEGER_IN(1, 4096)},
    [BIRTH_MEMORY_BYTES] = {INTEGER_IN(0, POWER(50))},
    [BIRTH_TRAINS] = {A_FLAG},
    [BIRTH_CODECS] = {LIST_TO(64, &TEXT_64)},
    [BIRTH_PRECISIONS] = {LIST_TO(64, &TEXT_16)},
    [BIRTH_METERS] = {LIST_TO(16, &TEXT_64)},
    [BIRTH_SAMPLES] = {COUNT},
    [BIRTH_BUDGET_J_PER_DAY] = {NUMBER_TO(1e12)},
    [BIRTH_INFERENCES_PER_DAY] = {COUNT},
    [BIRTH_MODEL_DIGEST] = {DIGEST},
    [BIRTH_COSTS] = {LIST_TO(64, &COST)},
    [BIRTH_PACKET_BYTES] = {INTEGER_IN(1024, POWER(28))},
    [BIRTH_MAX_LATENCY_MS] = {NUMBER_TO(1e9), LATER},
    [BIRTH_BUILD] = {TEXT_TO(32), LATER},
    [BIRTH_AGENT] = {DIGEST, LATER},
    [BIRTH_FAILED_AGENT] = {DIGEST, LATER},
    [BIRTH_FAILED_ATTEMPT] = {ROUND, LATER},
    [BIRTH_FAILURE] = {TEXT_TO(400), LATER},
    [BIRTH_TRAINS_CLASSIFIER] = {A_FLAG, LATER},
    [BIRTH_TRAINING_BUDGET_J_PER_DAY] = {NUMBER_TO(1e12), LATER},
    [BIRTH_CLASSES] = {LIST_TO(10000, &CLASS), LATER},
    [BIRTH_CLASS_SOURCE] = {TEXT_TO(16), LATER},
    [BIRTH_KERNELS] = {TEXT_TO(16), LATER},
    [BIRTH_SENDS_LOG] = {A_FLAG, LATER},
    [BIRTH_FAULTS] = {LIST_TO(8, &FAULT), LATER},
    [BIRTH_HELPER_KEY] = {DIGEST, LATER},
    [BIRTH_HELPER_SIGNATURE] = {BYTES_TO(64), LATER},
    [BIRTH_HELPER_LEAST] = {INTEGER_IN(0, POWER(16)), LATER},
    [BIRTH_SOURCE] = {DIGEST, LATER},
    [BIRTH_RATED] = {DIGEST, LATER},
    [BIRTH_ANSWERS] = {LIST_TO(4096, &ANSWERS), LATER},
    [BIRTH_CAMERA] = {TEXT_TO(300), LATER},
    [BIRTH_MOST_PER_DAY] = {COUNT, LATER},
    [BIRTH_HELD_BACK] = {TEXT_TO(16), LATER},
    [BIRTH_GROUPS] = {COUNT, LATER},
    [BIRTH_BACKENDS] = {LIST_TO(64, &BACKEND), LATER},
    [BIRTH_BACKEND] = {TEXT_TO(32), LATER},
    [BIRTH_BUDGET] = {TEXT_TO(64), LATER},
    [BIRTH_OFFERED_BUDGET] = {TEXT_TO(64), LATER},
    [BIRTH_SYNC_S] = {SECONDS, LATER},
    [BIRTH_BUDGET_SHARE] = {NUMBER_TO(1), LATER, .preset_number = 1},
    [BIRTH_OFFERED_TRAINING_BUDGET] = {TEXT_TO(64), LATER},
    [BIRTH_LACKS_ENERGY] = {A_FLAG, LATER},
    [BIRTH_FRAME_MJ] = {ENERGY, LATER},
    [BIRTH_METERED_MB_PER_MONTH] = {NUMBER_TO(1e9), LATER},
    [BIRTH_STAGES] = {LIST_TO(8, &STAGE), LATER},
    [BIRTH_SCORE] = {BYTES_TO(64), LATER},
    [BIRTH_VALIDATION_ACCURACY] = {NUMBER_TO(1), LATER},
    [BIRTH_IDLE_W] = {NUMBER_TO(1000), LATER},
    [BIRTH_FRAME_COSTS] = {LIST_TO(16, &FRAME_COST), LATER},
    [BIRTH_LEVELS] = {TEXT_TO(32), LATER},
    [BIRTH_INSTALLATIONS] = {LIST_TO(10, &INSTALLED), LATER},
    [BIRTH_IS_PINNED] = {A_FLAG, LATER},
    [BIRTH_TEST_SOURCE] = {TEXT_TO(16), LATER},
    [BIRTH_FILE_TEST] = {LIST_TO(1, &FILE_TEST), LATER},
    [BIRTH_COMMON_TEST] = {LIST_TO(1, &COMMON_TEST), LATER},
    {0},
};
static const struct field SPENDING_FIELDS[] = {
    {0}, {ENERGY, LATER}, {ENERGY, LATER}, {ENERGY, LATER}, {ENERGY, LATER},
    {ENERGY, LATER}, {ENERGY, LATER}, {ENERGY, LATER}, {ENERGY, LATER}, {0}};
static const struct field BUDGET_USE_FIELDS[] = {
    {0}, {TEXT_TO(64), LATER}, {ENERGY, LATER}, {ENERGY, LATER}, {ENERGY, LATER}, {0}};
static const struct field TELEMETRY_FIELDS[] = {
    {0},     {TEXT_TO(24)},   {TEXT_TO(32)},         {NUMBER_TO(1)},        {COUNT},          {COUNT},
    {ROUND}, {NUMBER_TO(1e9)}, {TEXT_TO(400), LATER}, {TEXT_TO(400), LATER}, {SECONDS, LATER}, {COUNT, LATER},
    {.kind = MAP, .of = SPENDING_FIELDS, LATER}, {A_FLAG, LATER}, {INTEGER_IN(0, 100), LATER}, {A_FLAG, LATER},
    {.kind = MAP, .of = BUDGET_USE_FIELDS, LATER}, {COUNT, LATER}, {COUNT, LATER}, {COUNT, LATER},
    {NUMBER_TO(POWER(40)), LATER}, {0}};
static const struct field SERVER_STATE_FIELDS[] = {{0}, {A_FLAG}, {TEXT_TO(64)}, {SECONDS, LATER}, {0}};
static const struct field ROUND_STATE_FIELDS[] = {{0}, {ROUND}, {TEXT_TO(16)}, {ROUND}, {TEXT_TO(64), LATER}, {0}};
static const struct field OFFER_FIELDS[] = {
    [OFFER_TASK] = {TEXT_TO(32)},
    [OFFER_ROUND] = {ROUND},
    [OFFER_ARCHITECTURE] = {TEXT_TO(128)},
    [OFFER_PRECISION] = {TEXT_TO(64)},
    [OFFER_RECIPE] = {TEXT_TO(64)},
    [OFFER_BASE] = {DIGEST},
    [OFFER_BASE_BYTES] = {PAYLOAD_BYTES},
    [OFFER_SHARD] = {TEXT_TO(32)},
    [OFFER_NONCE] = {BYTES_TO(16)},
    [OFFER_DEADLINE_S] = {SECONDS},
    [OFFER_EPOCHS] = {INTEGER_IN(0, 1000)},
    [OFFER_BATCH] = {INTEGER_IN(1, 4096)},
    [OFFER_LEARNING_RATE] = {NUMBER_TO(10)},
    [OFFER_SEED] = {INTEGER_IN(0, INT64_MAX)},
    [OFFER_CALIBRATE_STEPS] = {A_FLAG, LATER},
    [OFFER_METHOD] = {TEXT_TO(48), LATER, .preset = "oqfl"},
    [OFFER_TABLE] = {DIGEST, LATER},
    [OFFER_CODEC_SEED] = {INTEGER_IN(0, UINT32_MAX), LATER},
    [OFFER_STEPS] = {LIST_TO(32, &STEP), LATER},
    [OFFER_BROADCAST] = {A_FLAG, LATER},
    [OFFER_CODEC_STEPS] = {LIST_TO(256, &CODEC_STEP), LATER},
    [OFFER_JOB] = {TEXT_TO(64), LATER},
    [OFFER_FEATURES] = {DIGEST, LATER},
    [OFFER_CLASSES] = {LIST_TO(10000, &CLASS), LATER},
    [OFFER_CLIP] = {NUMBER_TO(1e30), LATER},
    [OFFER_VOTE_STEP] = {NUMBER_TO(1e30), LATER},
    [OFFER_HELPERS] = {LIST_TO(4, &HELPER), LATER},
    [OFFER_LANE_BITS] = {INTEGER_IN(0, 16), LATER},
    [OFFER_ROUND_ID] = {BYTES_TO(16), LATER},
    [OFFER_BACKBONE] = {DIGEST, LATER},
    [OFFER_HELD_OUT] = {DIGEST, LATER},
    [OFFER_HELD_OUT_BYTES] = {INTEGER_IN(0, POWER(30)), LATER},
    [OFFER_MOST_STEPS] = {COUNT, LATER},
    [OFFER_PICTURES] = {COUNT, LATER},
    [OFFER_BACKGROUND] = {A_FLAG, LATER},
    [OFFER_RUNGS] = {LIST_TO(16, &RUNG), LATER},
    [OFFER_TEACHERS] = {LIST_TO(1, &TEACHER), LATER},
    [OFFER_MAY_WAIT] = {A_FLAG, LATER},
    [OFFER_IS_SETUP] = {A_FLAG, LATER},
    [OFFER_TURNS] = {BYTES_TO(10000), LATER},
    [OFFER_MOST_TURNED] = {COUNT, LATER},
    [OFFER_PROBES] = {A_FLAG, LATER},
    [OFFER_PLAIN_SOURCE] = {DIGEST, LATER},
    [OFFER_FOLDS] = {INTEGER_IN(0, 8), LATER},
    [OFFER_STORED_SUMS] = {LIST_TO(1, &STORED_SUMS), LATER},
    [OFFER_WANTS_REPORT] = {A_FLAG, LATER},
    [OFFER_TEST_SOURCE] = {TEXT_TO(16), LATER},
    {0},
};
static const struct field DECLINE_FIELDS[] = {
    {0}, {TEXT_TO(32)}, {ONE_OF(REASONS)}, {TEXT_TO(400)}, {SECONDS}, {LIST_TO(500, &TEXT_64), LATER}, {0}};
static const struct field MANIFEST_FIELDS[] = {
    [MANIFEST_TASK] = {TEXT_TO(32)},
    [MANIFEST_NONCE] = {BYTES_TO(16)},
    [MANIFEST_ROUND] = {ROUND},
    [MANIFEST_BASE] = {DIGEST},
    [MANIFEST_DIGEST] = {DIGEST},
    [MANIFEST_PAYLOAD_BYTES] = {PAYLOAD_BYTES},
    [MANIFEST_CHUNK_BYTES] = {INTEGER_IN(1, POWER(28))},
    [MANIFEST_SAMPLES] = {INTEGER_IN(1, POWER(32))},
    [MANIFEST_LOSS] = {NUMBER_TO(1e9)},
    [MANIFEST_ACCURACY] = {NUMBER_TO(1)},
    [MANIFEST_TRAIN_S] = {SECONDS},
    [MANIFEST_ENERGY_MJ] = {ENERGY},
    [MANIFEST_ENERGY_SOURCE] = {ONE_OF(SOURCES)},
    [MANIFEST_FETCHED_BYTES] = {COUNT, LATER},
    [MANIFEST_SPENT] = {LIST_TO(8, &SPENT), LATER},
    [MANIFEST_UNASKED] = {A_FLAG, LATER},
    [MANIFEST_SEEDS] = {BYTES_TO(320), LATER},
    {0},
};
static const struct field NEED_FIELDS[] = {{0}, {TEXT_TO(32)}, {BYTES_TO(2048)}, {0}};
static const struct field RECEIPT_FIELDS[] = {
    {0}, {TEXT_TO(32)}, {ROUND}, {DIGEST}, {ONE_OF(OUTCOMES)}, {TEXT_TO(32), LATER}, {TEXT_TO(400), LATER}, {0}};
static const struct field MODEL_OFFER_FIELDS[] = {
    [MODEL_OFFER_VERSION] = {ROUND},
    [MODEL_OFFER_ARCHITECTURE] = {TEXT_TO(128)},
    [MODEL_OFFER_PRECISION] = {TEXT_TO(16)},
    [MODEL_OFFER_DIGEST] = {DIGEST},
    [MODEL_OFFER_MODEL_BYTES] = {PAYLOAD_BYTES},
    [MODEL_OFFER_REASON] = {TEXT_TO(400)},
    [MODEL_OFFER_HELD_OUT] = {DIGEST, LATER},
    [MODEL_OFFER_HELD_OUT_BYTES] = {INTEGER_IN(0, POWER(30)), LATER},
    [MODEL_OFFER_MOST_PER_DAY] = {COUNT, LATER},
    [MODEL_OFFER_PICTURES] = {COUNT, LATER},
    [MODEL_OFFER_BACKEND] = {TEXT_TO(32), LATER},
    [MODEL_OFFER_BUDGET] = {TEXT_TO(64), LATER},
    [MODEL_OFFER_TRAINING_BUDGET] = {TEXT_TO(64), LATER},
    [MODEL_OFFER_SENT_J_PER_MB] = {ENERGY, LATER},
    [MODEL_OFFER_RECEIVED_J_PER_MB] = {ENERGY, LATER},
    [MODEL_OFFER_LABELS_HELD_BACK] = {A_FLAG, LATER},
    [MODEL_OFFER_IS_PINNED] = {A_FLAG, LATER},
    {0},
};
static const struct field AGENT_OFFER_FIELDS[] = {
    {0}, {TEXT_TO(32)}, {TEXT_TO(32)}, {DIGEST}, {PAYLOAD_BYTES}, {BYTES_TO(64)}, {ROUND}, {0}};
static const struct field CLASSES_FIELDS[] = {
    {0}, {LIST_TO(10000, &CLASS)}, {TEXT_TO(400), LATER}, {INTEGER_IN(0, 3), LATER}, {0}};
static const struct field LOG_REQUEST_FIELDS[] = {{0}, {TEXT_TO(32)}, {0}};
static const struct field LOG_FIELDS[] = {{0}, {TEXT_TO(32)}, {LIST_TO(200, &LOG_LINE)}, {0}};
static const struct field MASK_REQUEST_FIELDS[] = {{0},           {TEXT_TO(32)}, {ROUND},        {DIGEST},
                                                   {PAYLOAD_BYTES}, {TEXT_TO(32)}, {BYTES_TO(16)}, {0}};

const struct field *const MESSAGES[TYPES] = {
    [STATE] = STATE_FIELDS,
    [BIRTH] = BIRTH_FIELDS,
    [TELEMETRY] = TELEMETRY_FIELDS,
    [SERVER_STATE] = SERVER_STATE_FIELDS,
    [ROUND_STATE] = ROUND_STATE_FIELDS,
    [OFFER] = OFFER_FIELDS,
    [DECLINE] = DECLINE_FIELDS,
    [MANIFEST] = MANIFEST_FIELDS,
    [NEED] = NEED_FIELDS,
    [RECEIPT] = RECEIPT_FIELDS,
    [MODEL_OFFER] = MODEL_OFFER_FIELDS,
    [AGENT_OFFER] = AGENT_OFFER_FIELDS,
    [CLASSES] = CLASSES_FIELDS,
    [LOG_REQUEST] = LOG_REQUEST_FIELDS,
    [LOG] = LOG_FIELDS,
    [MASK_REQUEST] = MASK_REQUEST_FIELDS,
};
const struct field HEAD[] = {
    [HEAD_VERSION] = {INTEGER_IN(0, 255)},
    [HEAD_TYPE] = {INTEGER_IN(0, 255)},
    [HEAD_SENDER] = {TEXT_TO(64)},
    [HEAD_BOOT] = {INTEGER_IN(0, POWER(62))},
    [HEAD_SEQUENCE] = {INTEGER_IN(0, POWER(62))},
    [HEAD_TIME_MS] = {INTEGER_IN(0, POWER(62))},
    [HEAD_BODY] = {.kind = MAP, LATER},
    {0},
};
const struct field PAYLOAD_HEADER[] = {
    [PAYLOAD_ARCHITECTURE] = {TEXT_TO(128)},
    [PAYLOAD_RECIPE] = {TEXT_TO(64)},
    [PAYLOAD_PRECISION] = {TEXT_TO(64)},
    [PAYLOAD_CONTENT] = {INTEGER_IN(0, 4)},
    [PAYLOAD_PICTURES] = {INTEGER_IN(0, POWER(32))},
    [PAYLOAD_SEED] = {INTEGER_IN(0, UINT32_MAX), LATER},
    {0},
};

static int64_t place(const char *const *words, struct span word) {
    for (int64_t i = 0; words[i]; i++)
        if (span_equals(span_of(words[i]), word)) return i;
    return -1;
}

/* Whether a value is within its bounds. The items of a list are not checked. */
static bool fits(const struct field *field, const struct value *value) {
    switch (field->kind) {
        case FLAG: return true;
        case INTEGER: return value->integer >= field->least && value->integer <= field->most;
        case NUMBER: return isfinite(value->number) && value->number >= 0 && value->number <= field->top;
        case TEXT: {
            int64_t count = characters(value->bytes);
            return count >= 0 && count <= field->most && (!field->words || place(field->words, value->bytes) >= 0);
        }
        case BYTES: return (int64_t)value->bytes.size <= field->most;
        case LIST: return value->integer <= field->most;
        default: return true;
    }
}

static bool read_value(struct span *rest, const struct field *field, struct value *value) {
    struct value inner[KEYS];
    struct item item;
    const uint8_t *start = rest->at;
    if (field->kind == MAP) {
        if (!(field->of ? message_read(rest, field->of, inner) : msgpack_skip(rest))) return false;
        *value = (struct value){.bytes = {start, (size_t)(rest->at - start)}};
        return true;
    }
    if (!msgpack_read(rest, &item)) return false;
    bool is_number = item.kind == NUMBER || item.kind == INTEGER || item.kind == LARGE;
    if (field->kind == NUMBER ? !is_number : item.kind != field->kind) return false;
    *value = (struct value){item.integer, item.number, item.bytes};
    if (field->kind == LIST) value->integer = item.count;
    if (!fits(field, value)) return false;
    if (field->words) value->integer = place(field->words, value->bytes);
    if (field->kind != LIST) return true;
    start = rest->at;
    for (uint32_t i = 0; i < item.count; i++)
        if (!read_value(rest, field->of, inner)) return false;
    value->bytes = (struct span){start, (size_t)(rest->at - start)};
    return true;
}

bool message_read(struct span *rest, const struct field *fields, struct value values[KEYS]) {
    struct span found[KEYS] = {{0}};
    struct item map, key;
    int64_t last = 0;
    while (fields[last + 1].kind) last++;
    if (!msgpack_read(rest, &map) || map.kind != MAP) return false;
    for (uint32_t i = 0; i < map.count; i++) {
        if (!msgpack_read(rest, &key) || key.kind == LIST || key.kind == MAP) return false;
        if (key.kind == INTEGER && key.integer >= 1 && key.integer <= last) found[key.integer] = *rest;
        if (!msgpack_skip(rest)) return false;
    }
    memset(values, 0, KEYS * sizeof *values);
    for (int64_t i = 1; i <= last; i++) {
        if (!found[i].at && !fields[i].optional) return false;
        if (!found[i].at && fields[i].preset) values[i].bytes = span_of(fields[i].preset);
        if (!found[i].at) values[i].number = fields[i].preset_number;
        if (found[i].at && !read_value(&found[i], &fields[i], &values[i])) return false;
    }
    return true;
}

bool message_write(struct writer *writer, const struct field *fields, const struct value values[KEYS]) {
    uint32_t last = 0;
    while (fields[last + 1].kind) last++;
    write_map(writer, last);
    for (uint32_t i = 1; i <= last; i++) {
        if (!fits(&fields[i], &values[i])) return false;
        write_integer(writer, i);
        if (fields[i].kind == MAP && fields[i].of && !values[i].bytes.size) write_map(writer, 0);
        switch (fields[i].kind) {
            case FLAG: write_flag(writer, values[i].integer); break;
            case INTEGER: write_integer(writer, values[i].integer); break;
            case NUMBER: write_number(writer, values[i].number); break;
            case TEXT: write_text(writer, values[i].bytes); break;
            case BYTES: write_bytes(writer, values[i].bytes); break;
            case LIST: write_list(writer, (uint32_t)values[i].integer); /* fall through */
            default: write_raw(writer, values[i].bytes);
        }
    }
    return !writer->full;
}
