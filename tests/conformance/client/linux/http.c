/* Requests to the aggregator, with libcurl. */
#include <curl/curl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "linux.h"

enum { MAX_ANSWER_BYTES = 1 << 18 };

char aggregator_url[256];

static size_t take(char *data, size_t one, size_t size, void *to) {
    struct span *answer = to;
    if (answer->size + size * one > MAX_ANSWER_BYTES) return 0;
    uint8_t *grown = realloc((void *)answer->at, answer->size + size * one + 1);
    if (!grown) return 0;
    memcpy(grown + answer->size, data, size * one);
    *answer = (struct span){grown, answer->size + size * one};
    grown[answer->size] = 0;
    return size * one;
}

long http(const char *path, const char *body, bool checked, struct span *answer) {
    char url[512], problem[CURL_ERROR_SIZE] = "";
    long status = 0;
    snprintf(url, sizeof url, "%s/api/v1/%s", aggregator_url, path);
    *answer = (struct span){0};
    CURL *curl = curl_easy_init();
    if (!curl) return 0;
    struct curl_slist *headers = curl_slist_append(NULL, "Content-Type: application/json");
    curl_easy_setopt(curl, CURLOPT_URL, url);
    curl_easy_setopt(curl, CURLOPT_PROTOCOLS_STR, "http,https");
    curl_easy_setopt(curl, CURLOPT_PROXY, "");
    curl_easy_setopt(curl, CURLOPT_NOSIGNAL, 1L);
    curl_easy_setopt(curl, CURLOPT_TIMEOUT, 30L);
    curl_easy_setopt(curl, CURLOPT_BUFFERSIZE, 4096L);
    curl_easy_setopt(curl, CURLOPT_ERRORBUFFER, problem);
    curl_easy_setopt(curl, CURLOPT_WRITEFUNCTION, take);
    curl_easy_setopt(curl, CURLOPT_WRITEDATA, answer);
    if (body) {
        curl_easy_setopt(curl, CURLOPT_HTTPHEADER, headers);
        curl_easy_setopt(curl, CURLOPT_POSTFIELDS, body);
    }
    if (!checked) curl_easy_setopt(curl, CURLOPT_SSL_VERIFYPEER, 0L);
    if (checked && file_exists(AUTHORITY_FILE)) {
        curl_easy_setopt(curl, CURLOPT_CAINFO, AUTHORITY_FILE);
        curl_easy_setopt(curl, CURLOPT_CAPATH, NULL);
    }
    /* The fleet's authority certifies only the aggregator, under any name (BF-096). */
    if (!checked || file_exists(AUTHORITY_FILE)) curl_easy_setopt(curl, CURLOPT_SSL_VERIFYHOST, 0L);
    if (curl_easy_perform(curl) == CURLE_OK) curl_easy_getinfo(curl, CURLINFO_RESPONSE_CODE, &status);
    else board_log("%s: %s", url, problem);
    curl_slist_free_all(headers);
    curl_easy_cleanup(curl);
    return status;
}

bool board_fetch(const char *path, uint8_t *data, size_t size) {
    struct span answer;
    bool fetched = http(path, NULL, true, &answer) == 200 && answer.size == size;
    if (fetched) memcpy(data, answer.at, size);
    free((void *)answer.at);
    return fetched;
}
