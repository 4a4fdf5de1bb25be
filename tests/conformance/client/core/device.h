/* The protocol logic of a device. It uses no sockets, files or clocks directly. */
#pragma once
#include "update.h"

enum { NAME_BYTES = 65 };

struct device {
    /* Set before device_start. */
    char name[NAME_BYTES], fleet[NAME_BYTES];
    uint8_t secret_key[SECRET_KEY_BYTES], server_key[KEY_BYTES];
    const char *precision; /* the precision of its model */
    int64_t pictures;

    struct stamp stamp, seen[TYPES];
    int64_t session;
    bool server_is_offline;
    uint8_t model[32]; /* the offered model; reported in the birth once its features exist */
    bool has_model, shows_model;
    struct span offer_bytes; /* the current offer and its fields; empty if there is none */
    struct value offer[KEYS];
    double offer_ends_s;
    struct update update;
    double manifest_due_s, pause_s;
};

/* Whether a text can name a device, a fleet, a task or a shard (BF-001). */
bool is_name(struct span text);

/* Load what was saved. */
void device_start(struct device *device);

/* Begin a session. Returns the will, which the broker publishes as a retained message if the device vanishes. */
struct span device_will(struct device *device, char topic[TOPIC_BYTES]);

/* Get the topic filters to subscribe to, one at a time. Returns false after the last. */
bool device_filter(const struct device *device, int number, char filter[TOPIC_BYTES]);

/* Call these after connecting and subscribing, for each message, and at least once a second. */
void device_connected(struct device *device);
void device_message(struct device *device, const char *topic, struct span data);
void device_step(struct device *device);

/* Call this before a clean disconnect. */
void device_leave(struct device *device);
