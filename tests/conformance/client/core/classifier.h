/* Trains a linear classifier on fixed features, by gradient descent on the cross-entropy. */
#pragma once
#include "payload.h"

/* The training data: one row per picture, with the label followed by the inputs. */
struct features {
    const float *rows;
    size_t count, inputs;
};

struct training {
    int64_t epochs, batch;
    double learning_rate;
    uint64_t seed;
};

struct result {
    double loss, accuracy;
};

/* Train in place. `scratch` must hold two values for each classifier parameter, one for each output, and one for each
 * picture. */
void classifier_train(struct classifier *classifier, const struct features *features, struct training how,
                      float *scratch);

/* Mean loss in nats, and accuracy; `scratch` must hold one value for each output. */
struct result classifier_judge(const struct classifier *classifier, const struct features *features, float *scratch);
