/* The connection to the broker, with libmosquitto: MQTT 3.1.1, a persistent session, QoS 1 (BF-004, BF-020). */
#define _POSIX_C_SOURCE 200809L
#include <curl/curl.h>
#include <mosquitto.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "linux.h"

enum { KEEP_ALIVE_S = 60, LOOK_EVERY_MS = 100, MOST_UNDER_WAY = 8, LONGEST_WAIT_S = 60, GOODBYE_S = 5 };
enum { NOT_AUTHORIZED = 5 };

static struct mosquitto *mqtt;
static int under_way;
static bool connected;

void board_publish(const char *topic, struct span data, bool retain) {
    if (data.size && mosquitto_publish(mqtt, NULL, topic, (int)data.size, data.at, 1, retain) == MOSQ_ERR_SUCCESS)
        under_way++;
}

bool board_is_sending(void) { return under_way >= MOST_UNDER_WAY; }

static void on_publish(struct mosquitto *client, void *device, int number) {
    (void)client, (void)device, (void)number;
    under_way--;
}

static void on_connect(struct mosquitto *client, void *device, int refusal) {
    char filter[TOPIC_BYTES];
    connected = !refusal;
    if (refusal) {
        board_log("the broker refuses the device: %s", mosquitto_connack_string(refusal));
        if (refusal == NOT_AUTHORIZED) board_log("to get its login, join again with an empty token");
        return;
    }
    for (int i = 0; device_filter(device, i, filter); i++) mosquitto_subscribe(client, NULL, filter, 1);
    device_connected(device);
}

static void on_message(struct mosquitto *client, void *device, const struct mosquitto_message *message) {
    (void)client;
    device_message(device, message->topic, (struct span){message->payload, (size_t)message->payloadlen});
}

/* Configure the client for `mqtt://[user:password@]host[:port]` or `mqtts://`. Returns the host, newly allocated. */
static char *set_up(const struct membership *membership, int *port) {
    char *host = NULL, *scheme = NULL, *number = NULL, *user = NULL, *password = NULL;
    CURLU *url = curl_url();
    bool known = !curl_url_set(url, CURLUPART_URL, membership->broker, CURLU_NON_SUPPORT_SCHEME) &&
                 !curl_url_get(url, CURLUPART_HOST, &host, 0) && !curl_url_get(url, CURLUPART_SCHEME, &scheme, 0);
    if (known) {
        bool guarded = strcmp(scheme, "mqtts") == 0;
        *port = curl_url_get(url, CURLUPART_PORT, &number, 0) ? (guarded ? 8883 : 1883) : atoi(number);
        if (!curl_url_get(url, CURLUPART_USER, &user, CURLU_URLDECODE)) {
            curl_url_get(url, CURLUPART_PASSWORD, &password, CURLU_URLDECODE);
            mosquitto_username_pw_set(mqtt, user, password);
        }
        if (guarded) {
            bool system = membership->broker_has_system_trust, has_own = file_exists(CERTIFICATE_FILE);
            mosquitto_tls_set(mqtt, system ? NULL : AUTHORITY_FILE, system ? "/etc/ssl/certs" : NULL,
                              has_own ? CERTIFICATE_FILE : NULL, has_own ? TLS_KEY_FILE : NULL, NULL);
            mosquitto_tls_insecure_set(mqtt, !system); /* compares no host names (BF-096) */
        }
        if (host[0] == '[') { /* an IPv6 address */
            memmove(host, host + 1, strlen(host));
            host[strcspn(host, "]")] = 0;
        }
    }
    char *found = known ? strdup(host) : NULL;
    curl_free(host), curl_free(scheme), curl_free(number), curl_free(user), curl_free(password);
    curl_url_cleanup(url);
    return found;
}

/* Reconnect, with a new will for each session. With TLS, request a new certificate if one is due, or if the broker may
 * have rejected the last (BF-098). */
static bool connect_again(struct device *device, const struct membership *membership, bool failed) {
    char topic[TOPIC_BYTES];
    int port = 0, problem = MOSQ_ERR_INVAL;
    if (strncmp(membership->aggregator, "https:", 6) == 0 && (failed || certificate_is_due()))
        join(membership->aggregator, membership->name, "");
    struct span will = device_will(device, topic);
    mosquitto_will_set(mqtt, topic, (int)will.size, will.at, 1, true);
    char *host = set_up(membership, &port);
    if (host) problem = mosquitto_connect(mqtt, host, port, KEEP_ALIVE_S);
    if (problem) board_log("broker %s:%d: %s", host ? host : "", port, mosquitto_strerror(problem));
    free(host);
    return !problem;
}

static void say_goodbye(struct device *device) {
    double until_s = board_uptime_s() + GOODBYE_S;
    if (connected) device_leave(device);
    while (connected && under_way > 0 && board_uptime_s() < until_s)
        if (mosquitto_loop(mqtt, LOOK_EVERY_MS, 1)) break;
    mosquitto_disconnect(mqtt);
}

void serve(struct device *device, const struct membership *membership) {
    unsigned wait_s = 1;
    mosquitto_lib_init();
    mqtt = mosquitto_new(device->name, false, device);
    mosquitto_connect_callback_set(mqtt, on_connect);
    mosquitto_publish_callback_set(mqtt, on_publish);
    mosquitto_message_callback_set(mqtt, on_message);
    while (!ending) {
        bool begun = connect_again(device, membership, wait_s > 1);
        while (begun && !ending && !mosquitto_loop(mqtt, LOOK_EVERY_MS, 1)) {
            if (!connected) continue;
            wait_s = 1;
            device_step(device);
        }
        if (ending) break;
        connected = false;
        board_log("connects again in %u s", wait_s);
        sleep(wait_s);
        wait_s = 2 * wait_s < LONGEST_WAIT_S ? 2 * wait_s : LONGEST_WAIT_S;
    }
    say_goodbye(device);
    mosquitto_destroy(mqtt);
    mosquitto_lib_cleanup();
}
