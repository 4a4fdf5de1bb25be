/* The client's platform functions. linux/ implements them for Linux; write your own for a microcontroller. */
#pragma once
#include "classifier.h"

/* Monotonic seconds, and milliseconds since 1970. Without a clock, continue the latter from its last saved value. */
double board_uptime_s(void);
int64_t board_time_ms(void);

/* Pass a message to the MQTT client, which resends it until the broker acknowledges it. */
void board_publish(const char *topic, struct span data, bool retain);

/* Whether chunks should wait, because enough messages are in flight. */
bool board_is_sending(void);

/* Fetch exactly `size` bytes of a blob over HTTP. */
bool board_fetch(const char *path, uint8_t *data, size_t size);

/* Small records that survive a power cut. Saving replaces a record atomically, and an empty one removes it. A loaded
 * record is newly allocated, and empty if there is none. */
bool board_save(const char *name, struct span data);
struct span board_load(const char *name);

/* The classifier's inputs for each picture, with labels, as the model with this digest computes them. They stay valid
 * until the next call. Returns false if they are not available yet. */
bool board_features(const uint8_t digest[32], struct span *rows);

/* Log one line. */
void board_log(const char *format, ...) __attribute__((format(printf, 1, 2)));
