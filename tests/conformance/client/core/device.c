#include "device.h"

#include <inttypes.h>
#include <math.h>
#include <sodium.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define ROOT "bitfleet/v1/%s/"
enum { MAX_BASE_BYTES = 1 << 18, UNASKED_BYTES = 1 << 18, LONGEST_PAUSE_S = 60 };
static const double FIRST_PAUSE_S = 2;
static const char BOOT[] = "boot", UPDATE[] = "update";

bool is_name(struct span text) {
    for (size_t i = 0; i < text.size; i++) {
        uint8_t letter = text.at[i];
        if (!(letter >= 'a' && letter <= 'z') && !(letter >= '0' && letter <= '9') && letter != '-') return false;
    }
    return text.size > 0 && text.size < NAME_BYTES;
}

static const char *own_topic(const struct device *device, const char *leaf, char topic[TOPIC_BYTES]) {
    snprintf(topic, TOPIC_BYTES, ROOT "d/%s/%s", device->fleet, device->name, leaf);
    return topic;
}

/* Below `up`: the topic of the manifest, or of a chunk. */
static const char *upload_topic(const struct device *device, const char *leaf, char topic[TOPIC_BYTES]) {
    const struct update *update = &device->update;
    struct span task = update->manifest[MANIFEST_TASK].bytes;
    snprintf(topic, TOPIC_BYTES, ROOT "up/%.*s/%s/%.*s/%s", device->fleet, (int)update->shard.size,
             (const char *)update->shard.at, device->name, (int)task.size, (const char *)task.at, leaf);
    return topic;
}

static struct span seal(struct device *device, enum type type, const struct value values[KEYS], const char *topic) {
    device->stamp.sequence++;
    return envelope_seal(type, values, topic, device->name, device->stamp, board_time_ms(), device->secret_key);
}

void device_start(struct device *device) {
    struct span saved = board_load(BOOT);
    int64_t last = saved.size == sizeof last ? (memcpy(&last, saved.at, sizeof last), last) : 0;
    free((void *)saved.at);
    int64_t now = board_time_ms() / 1000;
    device->stamp = (struct stamp){now > last ? now : last + 1, 0};
    device->session = device->stamp.boot;
    board_save(BOOT, (struct span){(const uint8_t *)&device->stamp.boot, sizeof device->stamp.boot});
    saved = board_load(UPDATE);
    if (saved.size && !update_take(&device->update, saved)) {
        board_log("the saved update is damaged, and left out");
        board_save(UPDATE, (struct span){0});
    }
    device->update.announced = true; /* to be safe: its chunks then wait for a request */
}

/* --- presence --- */

static struct span state(struct device *device, const char *status, char topic[TOPIC_BYTES]) {
    const struct value values[KEYS] = {[STATE_STATUS] = {.bytes = span_of(status)},
                                       [STATE_SESSION] = {.integer = device->session}};
    return seal(device, STATE, values, own_topic(device, "state", topic));
}

struct span device_will(struct device *device, char topic[TOPIC_BYTES]) {
    device->session++;
    return state(device, "offline", topic);
}

static void say_birth(struct device *device) {
    char topic[TOPIC_BYTES];
    uint8_t codecs[16], precisions[32];
    struct writer codec = {codecs, sizeof codecs, 0, false}, precision = {precisions, sizeof precisions, 0, false};
    write_text(&codec, span_of("fp32"));
    write_text(&codec, span_of("half"));
    write_text(&precision, span_of(device->precision));
    const struct value values[KEYS] = {
        [BIRTH_SESSION] = {.integer = device->session},
        [BIRTH_VERSION] = {.bytes = span_of("c-1")},
        [BIRTH_CORES] = {.integer = 1},
        [BIRTH_CODECS] = {.integer = 2, .bytes = {codecs, codec.used}},
        [BIRTH_PRECISIONS] = {.integer = 1, .bytes = {precisions, precision.used}},
        [BIRTH_SAMPLES] = {.integer = device->pictures},
        [BIRTH_MODEL_DIGEST] = {.bytes = {device->model, device->shows_model ? sizeof device->model : 0}},
        [BIRTH_PACKET_BYTES] = {.integer = MAX_MAP_BYTES + 1024},
        [BIRTH_TRAINS_CLASSIFIER] = {.integer = true},
        [BIRTH_CLASS_SOURCE] = {.bytes = span_of("numbers")},
        [BIRTH_BUDGET_SHARE] = {.number = 1},
    };
    board_publish(topic, seal(device, BIRTH, values, own_topic(device, "birth", topic)), true);
}

bool device_filter(const struct device *device, int number, char filter[TOPIC_BYTES]) {
    static const char *const OWN[] = {"offer", "rx/+"};
    if (number == 0) snprintf(filter, TOPIC_BYTES, ROOT "srv/state", device->fleet);
    if (number == 1 || number == 2) own_topic(device, OWN[number - 1], filter);
    return number < 3;
}

void device_connected(struct device *device) {
    char topic[TOPIC_BYTES];
    say_birth(device);
    struct span online = state(device, "online", topic);
    board_publish(topic, online, true);
    device->manifest_due_s = 0;
    device->pause_s = FIRST_PAUSE_S;
}

void device_leave(struct device *device) {
    char topic[TOPIC_BYTES];
    struct span offline = state(device, "offline", topic);
    board_publish(topic, offline, true);
}

/* --- offers --- */

static void drop_offer(struct device *device) {
    free((void *)device->offer_bytes.at);
    device->offer_bytes = (struct span){0};
}

static void decline(struct device *device, const char *reason, const char *detail) {
    char leaf[NAME_BYTES + 4], topic[TOPIC_BYTES];
    struct span task = device->offer[OFFER_TASK].bytes;
    const struct value values[KEYS] = {[DECLINE_TASK] = {.bytes = task},
                                       [DECLINE_REASON] = {.bytes = span_of(reason)},
                                       [DECLINE_DETAIL] = {.bytes = span_of(detail)}};
    snprintf(leaf, sizeof leaf, "rsp/%.*s", (int)task.size, (const char *)task.at);
    struct span message = seal(device, DECLINE, values, own_topic(device, leaf, topic));
    board_publish(topic, message, false);
    board_log("declines a task: %s (%s)", detail, reason);
    drop_offer(device);
}

static bool is_for_update(const struct device *device, struct span task) {
    return device->update.record.size && span_equals(task, device->update.manifest[MANIFEST_TASK].bytes);
}

static void on_offer(struct device *device, const struct envelope *envelope) {
    const struct value *offer = envelope->values;
    if (!is_name(offer[OFFER_TASK].bytes) || !is_name(offer[OFFER_SHARD].bytes)) return;
    if (is_for_update(device, offer[OFFER_TASK].bytes)) {
        device->manifest_due_s = 0; /* the aggregator has not heard of this update */
        return;
    }
    /* The fields point into the MQTT client's memory, so copy them. */
    size_t room = MAX_MAP_BYTES;
    struct writer writer = {malloc(room), room, 0, false};
    if (!writer.at) return;
    message_write(&writer, MESSAGES[OFFER], offer);
    drop_offer(device);
    uint8_t *fitting = realloc(writer.at, writer.used);
    device->offer_bytes = (struct span){fitting ? fitting : writer.at, writer.used};
    struct span rest = device->offer_bytes;
    message_read(&rest, MESSAGES[OFFER], device->offer);
    device->offer_ends_s = board_uptime_s() + device->offer[OFFER_DEADLINE_S].number;

    const char *lack = NULL;
    if (!device->offer[OFFER_FEATURES].bytes.size) lack = "it trains the classifier alone";
    if (!payload_codes(device->offer[OFFER_RECIPE].bytes)) lack = "it codes half and fp32 alone";
    if (device->offer[OFFER_BASE_BYTES].integer > MAX_BASE_BYTES) lack = "the model to start from is too large for it";
    if (lack) decline(device, "unsupported", lack);
}

/* Fetch the classifier, and check that it is what the offer names (BF-022). */
static enum refusal fetch_base(struct device *device, struct classifier *classifier, uint8_t *payload, size_t size) {
    char path[sizeof "blobs/" + 64] = "blobs/";
    uint8_t digest[32];
    struct span base = device->offer[OFFER_BASE].bytes;
    if (base.size != sizeof digest) return MALFORMED;
    sodium_bin2hex(path + strlen(path), 65, base.at, base.size);
    if (!board_fetch(path, payload, size)) return INCOMPLETE;
    crypto_hash_sha256(digest, payload, size);
    if (!span_equals(base, (struct span){digest, sizeof digest})) return FORGED;
    return payload_read((struct span){payload, size}, device->offer[OFFER_ARCHITECTURE].bytes, classifier);
}

/* Load the features, and check that they and their labels fit this classifier. */
static bool fit(struct span rows, const struct classifier *classifier, struct features *features) {
    size_t row = classifier->inputs + 1;
    *features = (struct features){(const float *)(const void *)rows.at, rows.size / sizeof(float) / row, row - 1};
    for (size_t n = 0; n < features->count; n++) {
        float label = features->rows[n * row];
        if (!(label >= 0 && label < (float)classifier->outputs && label == floorf(label))) return false;
    }
    return features->count && features->count < 1 << 24 && rows.size == features->count * row * sizeof(float);
}

/* Save the update, so that it survives a power cut, and announce it. */
static bool keep_update(struct device *device, const struct value manifest[KEYS], struct span payload) {
    size_t room = payload.size + 512;
    struct writer writer = {malloc(room), room, 0, false};
    if (!writer.at) return false;
    struct span record = {writer.at, 0};
    bool kept = update_write(&writer, manifest, device->offer[OFFER_SHARD].bytes, payload);
    record.size = writer.used;
    if (!kept || !board_save(UPDATE, record)) return free(writer.at), false;
    device->manifest_due_s = 0;
    device->pause_s = FIRST_PAUSE_S;
    return update_take(&device->update, record);
}

/* Train `classifier` as the offer says. Returns an error message, or NULL. */
static const char *train(struct device *device, struct classifier *classifier, const struct features *features) {
    const struct value *offer = device->offer;
    size_t size = classifier->outputs * (classifier->inputs + 1), room = 4 * size + 512;
    float *base = malloc(size * sizeof *base);
    float *scratch = malloc((2 * size + classifier->outputs + features->count) * sizeof *scratch);
    uint8_t *payload = malloc(room);
    const char *problem = "there is not enough memory";
    if (base && scratch && payload) {
        double began_s = board_uptime_s();
        uint64_t random = (uint64_t)offer[OFFER_SEED].integer;
        memcpy(base, classifier->rows, size * sizeof *base);
        struct training how = {offer[OFFER_EPOCHS].integer, offer[OFFER_BATCH].integer,
                               offer[OFFER_LEARNING_RATE].number, random};
        classifier_train(classifier, features, how, scratch);
        struct result result = classifier_judge(classifier, features, scratch);
        for (size_t i = 0; i < size; i++) classifier->rows[i] -= base[i];

        const struct value header[KEYS] = {
            [PAYLOAD_ARCHITECTURE] = offer[OFFER_ARCHITECTURE],
            [PAYLOAD_RECIPE] = offer[OFFER_RECIPE],
            [PAYLOAD_PRECISION] = offer[OFFER_PRECISION],
            [PAYLOAD_CONTENT] = {.integer = 4},
            [PAYLOAD_PICTURES] = {.integer = (int64_t)features->count},
            [PAYLOAD_SEED] = offer[OFFER_CODEC_SEED],
        };
        struct writer writer = {payload, room, 0, false};
        problem = "training diverged";
        if (isfinite(result.loss) && payload_write(&writer, header, classifier, &random)) {
            uint8_t digest[32];
            crypto_hash_sha256(digest, payload, writer.used);
            const struct value manifest[KEYS] = {
                [MANIFEST_TASK] = offer[OFFER_TASK],
                [MANIFEST_NONCE] = offer[OFFER_NONCE],
                [MANIFEST_ROUND] = offer[OFFER_ROUND],
                [MANIFEST_BASE] = offer[OFFER_BASE],
                [MANIFEST_DIGEST] = {.bytes = {digest, sizeof digest}},
                [MANIFEST_PAYLOAD_BYTES] = {.integer = (int64_t)writer.used},
                [MANIFEST_CHUNK_BYTES] = {.integer = CHUNK_BYTES},
                [MANIFEST_SAMPLES] = {.integer = (int64_t)features->count},
                [MANIFEST_LOSS] = {.number = result.loss},
                [MANIFEST_ACCURACY] = {.number = fmin(result.accuracy, 1)},
                [MANIFEST_TRAIN_S] = {.number = board_uptime_s() - began_s},
                [MANIFEST_ENERGY_SOURCE] = {.bytes = span_of("modelled")},
                [MANIFEST_FETCHED_BYTES] = offer[OFFER_BASE_BYTES],
            };
            problem = keep_update(device, manifest, (struct span){payload, writer.used})
                          ? NULL
                          : "the update could not be saved";
        }
    }
    free(base), free(scratch), free(payload);
    return problem;
}

static void work(struct device *device, struct span rows) {
    size_t size = (size_t)device->offer[OFFER_BASE_BYTES].integer;
    uint8_t *payload = malloc(size);
    struct classifier classifier = {0, 0, malloc(size)};
    struct features features;
    enum refusal refusal = payload && classifier.rows ? fetch_base(device, &classifier, payload, size) : INCOMPLETE;
    free(payload);
    if (refusal) {
        decline(device, "download-failed", refusal == INCOMPLETE ? "the classifier did not arrive" : REFUSALS[refusal]);
    } else if (!fit(rows, &classifier, &features)) {
        decline(device, "no-data", "the features do not fit the classifier");
    } else {
        const char *problem = train(device, &classifier, &features);
        if (problem) decline(device, "training-failed", problem);
    }
    free(classifier.rows);
    drop_offer(device);
}

/* --- messages --- */

static void on_receipt(struct device *device, const struct value *receipt) {
    struct span reason = receipt[RECEIPT_REASON].bytes;
    if (!is_for_update(device, receipt[RECEIPT_TASK].bytes)) return;
    if (!span_equals(receipt[RECEIPT_DIGEST].bytes, device->update.manifest[MANIFEST_DIGEST].bytes)) return;
    board_log("round %" PRId64 ": update %s %.*s", receipt[RECEIPT_ROUND].integer,
              receipt[RECEIPT_OUTCOME].integer ? "refused:" : "accepted", (int)reason.size, (const char *)reason.at);
    board_save(UPDATE, (struct span){0});
    update_drop(&device->update);
}

void device_message(struct device *device, const char *topic, struct span data) {
    struct envelope envelope;
    const struct value *values = envelope.values;
    enum refusal refusal = envelope_open(data, topic, "aggregator", device->server_key, &envelope);
    if (!refusal) refusal = envelope_admit(device->seen, &envelope);
    if (refusal) {
        board_log("refuses a message on %s: %s", topic, REFUSALS[refusal]);
        return;
    }
    switch (envelope.type) {
        case SERVER_STATE:
            device->server_is_offline = !values[SERVER_STATE_ONLINE].integer;
            device->manifest_due_s = 0;
            break;
        case OFFER: on_offer(device, &envelope); break;
        case NEED:
            if (is_for_update(device, values[NEED_TASK].bytes) &&
                update_need(&device->update, values[NEED_MISSING].bytes))
                device->manifest_due_s = board_uptime_s() + device->pause_s;
            break;
        case RECEIPT: on_receipt(device, values); break;
        case MODEL_OFFER:
            if (values[MODEL_OFFER_DIGEST].bytes.size == sizeof device->model) {
                memcpy(device->model, values[MODEL_OFFER_DIGEST].bytes.at, sizeof device->model);
                device->has_model = true;
                device->shows_model = false;
            }
            break;
        default: break; /* not supported by this client */
    }
}

static void send_update(struct device *device) {
    char leaf[16], topic[TOPIC_BYTES];
    struct update *update = &device->update;
    size_t number;
    struct span chunk;
    if (board_uptime_s() >= device->manifest_due_s) {
        bool unasked = !update->announced && update->payload.size <= UNASKED_BYTES;
        update->manifest[MANIFEST_UNASKED].integer = unasked;
        struct span manifest = seal(device, MANIFEST, update->manifest, upload_topic(device, "m", topic));
        board_publish(topic, manifest, false);
        if (unasked) update_need_all(update);
        update->announced = true;
        device->manifest_due_s = board_uptime_s() + device->pause_s;
        device->pause_s = fmin(2 * device->pause_s, LONGEST_PAUSE_S);
    }
    while (!board_is_sending() && update_next(update, &number, &chunk)) {
        snprintf(leaf, sizeof leaf, "c/%zu", number);
        board_publish(upload_topic(device, leaf, topic), chunk, false);
    }
}

void device_step(struct device *device) {
    struct span rows;
    if (device->has_model && !device->shows_model && board_features(device->model, &rows)) {
        device->shows_model = true;
        say_birth(device);
    }
    if (device->offer_bytes.size && !device->update.record.size) {
        struct span features = device->offer[OFFER_FEATURES].bytes;
        if (features.size == 32 && board_features(features.at, &rows)) work(device, rows);
    }
    if (device->offer_bytes.size && board_uptime_s() > device->offer_ends_s) {
        if (device->update.record.size) decline(device, "busy", "an earlier update has no receipt yet");
        else decline(device, "no-data", "the features of its pictures did not come in time");
    }
    if (device->update.record.size && !device->server_is_offline) send_update(device);
}
