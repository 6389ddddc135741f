/* The arithmetic of the default gossip, of compressed local SGD and of the asynchronous mean; GoSGD has no C code.

   These are the codecs of codecs.py and the passes of rounds.py, which explain them. A pass finishes one block before
   it reads the next, so each number comes from memory once.

   Every operation rounds as torch's does, in the same order. The loops are plain, and the compiler vectorizes them for
   the processor at hand. fused_rounds.py defines BLOCK, and gives each thread the blocks from `first` to `last`. */

#if defined __AVX512F__ && __GNUC__ >= 8
#pragma GCC target("prefer-vector-width=512") /* with GCC's default of 256 bits, gossip takes a third longer */
#endif

#include <float.h>
#include <math.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#if FLT_EVAL_METHOD == 1 || FLT_EVAL_METHOD == 2 || defined __FAST_MATH__
#error "this compiler would not round as torch does"
#endif

/* A loop over one block. Inlining these would gain little, and each process would take longer to compile them. */
#define LOOP static __attribute__((noinline))

enum { HALF = BLOCK / 2, INT4_ROUNDER = 128 + 8 };

typedef uint16_t bfloat;

typedef struct {
    size_t kind, row_bytes;
    const float *scales, *limits; /* the ScaleTable of INT4 or SIGN */
} Codec;

enum { BF16, INT8, INT4, SIGN };

/* --- numbers ------------------------------------------------------------------------------------------------------ */

static inline uint32_t to_bits(float value) {
    uint32_t bits;
    memcpy(&bits, &value, sizeof bits);
    return bits;
}

static inline float from_bits(uint32_t bits) {
    float value;
    memcpy(&value, &bits, sizeof value);
    return value;
}

/* The nearest bfloat16, or the even one of two. A NaN gets no carry, which could turn it into a number. */
static inline float round_to_bfloat(float value) {
    uint32_t bits = to_bits(value);
    uint32_t carry = value == value ? 0x7FFF + (bits >> 16 & 1) : 0;
    return from_bits((bits + carry) & 0xFFFF0000);
}

static inline bfloat to_bfloat(float value) { return to_bits(round_to_bfloat(value)) >> 16; }

static inline float from_bfloat(bfloat value) { return from_bits((uint32_t)value << 16); }

/* The nearest integer to a small number, in the lowest bits. Unlike a cast, this is also defined for NaN. */
static inline uint32_t round_to_integer(float value) { return to_bits(value + 0x1.8p23f); }

/* Ask for the next block, so that memory works while this one is computed. An address past the end is harmless. */
static inline void prefetch_next(const void *block, size_t number_bytes) {
    uintptr_t next = (uintptr_t)block + BLOCK * number_bytes;
    for (size_t at = 0; at < BLOCK * number_bytes; at += 64) __builtin_prefetch((const void *)(next + at));
}

/* --- codecs ------------------------------------------------------------------------------------------------------- */

static const uint32_t BIT[32] = {
    1u << 0,  1u << 1,  1u << 2,  1u << 3,  1u << 4,  1u << 5,  1u << 6,  1u << 7,  1u << 8,  1u << 9,  1u << 10,
    1u << 11, 1u << 12, 1u << 13, 1u << 14, 1u << 15, 1u << 16, 1u << 17, 1u << 18, 1u << 19, 1u << 20, 1u << 21,
    1u << 22, 1u << 23, 1u << 24, 1u << 25, 1u << 26, 1u << 27, 1u << 28, 1u << 29, 1u << 30, 1u << 31,
};

/* Magnitudes are ordered like their bits, with NaN above infinity. */
LOOP float largest_magnitude(const float *values) {
    int32_t largest = 0;
    for (int i = 0; i < BLOCK; i++) {
        int32_t bits = to_bits(values[i]) & 0x7FFFFFFF;
        largest = bits > largest ? bits : largest;
    }
    return from_bits(largest);
}

/* Adds the second half to the first until one number is left, which is the same for vectors of any width. */
LOOP float sum_of_magnitudes(const float *values) {
    float sums[HALF];
    for (int i = 0; i < HALF; i++) sums[i] = fabsf(values[i]) + fabsf(values[HALF + i]);
#pragma GCC unroll 8
    for (int half = HALF / 2; half; half /= 2)
        for (int i = 0; i < half; i++) sums[i] += sums[half + i];
    return sums[0];
}

/* The first code whose limit the norm does not exceed, by bisection. NaN and infinity get the last. */
static uint8_t code_of(const Codec *codec, float norm) {
    int code = 0;
    for (int step = 128; step; step /= 2) code += norm <= codec->limits[code + step - 1] ? 0 : step;
    return code;
}

LOOP void encode_bf16(const float *restrict values, bfloat *restrict row) {
    for (int i = 0; i < BLOCK; i++) row[i] = to_bfloat(values[i]);
}

LOOP void decode_bf16(const bfloat *restrict row, float *restrict values) {
    for (int i = 0; i < BLOCK; i++) values[i] = from_bfloat(row[i]);
}

LOOP void encode_int8(const float *restrict values, uint8_t *restrict row) {
    float step = largest_magnitude(values) / 127;
    if (step < FLT_MIN) step = FLT_MIN;
    memcpy(row, &step, sizeof step);
    for (int i = 0; i < BLOCK; i++) row[sizeof step + i] = round_to_integer(values[i] / step);
}

LOOP void decode_int8(const uint8_t *restrict row, float *restrict values) {
    float step;
    memcpy(&step, row, sizeof step);
    for (int i = 0; i < BLOCK; i++) values[i] = (int8_t)row[sizeof step + i] * step;
}

LOOP void encode_int4(const Codec *codec, const float *restrict values, uint8_t *restrict row) {
    float largest = largest_magnitude(values);
    row[0] = code_of(codec, largest);
    float step = codec->scales[row[0]];
    if (step < largest / 7) step = largest / 7;
    for (int i = 0; i < HALF; i++) {
        uint32_t low = round_to_integer(INT4_ROUNDER + values[i] / step);
        uint32_t high = round_to_integer(INT4_ROUNDER + values[HALF + i] / step);
        row[1 + i] = ((low & 15) | high << 4) ^ 0x88;
    }
}

LOOP void decode_int4(const Codec *codec, const uint8_t *restrict row, float *restrict values) {
    float step = codec->scales[row[0]];
    for (int i = 0; i < HALF; i++) {
        uint32_t pair = row[1 + i];
        values[i] = ((int32_t)(pair << 28) >> 28) * step;
        values[HALF + i] = ((int32_t)(pair << 24) >> 28) * step;
    }
}

LOOP void encode_sign(const Codec *codec, const float *restrict values, uint8_t *restrict row) {
    *row++ = code_of(codec, sum_of_magnitudes(values));
    for (int start = 0; start < BLOCK; start += 32) {
        uint32_t signs = 0;
#pragma GCC unroll 1 /* or Clang unrolls this loop before it can vectorize it */
        for (int i = 0; i < 32; i++) signs |= BIT[i] & -(to_bits(values[start + i]) >> 31);
        for (int byte = 0; byte < 4; byte++) *row++ = signs >> 8 * byte;
    }
}

LOOP void decode_sign(const Codec *codec, const uint8_t *restrict row, float *restrict values) {
    float magnitude = codec->scales[*row++];
    for (int start = 0; start < BLOCK; start += 32, row += 4) {
        uint32_t signs = row[0] | row[1] << 8 | row[2] << 16 | (uint32_t)row[3] << 24;
#pragma GCC unroll 1
        for (int i = 0; i < 32; i++) values[start + i] = signs & BIT[i] ? -magnitude : magnitude;
    }
}

static void encode(const Codec *codec, const float *values, uint8_t *message, size_t block) {
    uint8_t *row = message + block * codec->row_bytes;
    switch (codec->kind) {
    case BF16: encode_bf16(values, (bfloat *)row); break;
    case INT8: encode_int8(values, row); break;
    case INT4: encode_int4(codec, values, row); break;
    default: encode_sign(codec, values, row);
    }
}

static void decode(const Codec *codec, const uint8_t *message, size_t block, float *values) {
    const uint8_t *row = message + block * codec->row_bytes;
    switch (codec->kind) {
    case BF16: decode_bf16((const bfloat *)row, values); break;
    case INT8: decode_int8(row, values); break;
    case INT4: decode_int4(codec, row, values); break;
    default: decode_sign(codec, row, values);
    }
}

/* --- what the exchanges share ------------------------------------------------------------------------------------- */

typedef float Block[BLOCK] __attribute__((aligned(64)));

LOOP void add(float *restrict to, const float *restrict values) {
    for (int i = 0; i < BLOCK; i++) to[i] += values[i];
}

LOOP void subtract(float *restrict from, const float *restrict values) {
    for (int i = 0; i < BLOCK; i++) from[i] -= values[i];
}

LOOP void divide(float *values, size_t divisor) {
    if (divisor & (divisor - 1))
        for (int i = 0; i < BLOCK; i++) values[i] /= (float)divisor;
    else /* a power of two has an exact inverse, and a product is faster */
        for (int i = 0; i < BLOCK; i++) values[i] *= 1.0f / divisor;
}

static void decode_sum(const Codec *codec, const uint8_t **summands, size_t count, size_t block, float *sum) {
    Block summand;
    decode(codec, summands[0], block, sum);
    for (size_t index = 1; index < count; index++) {
        decode(codec, summands[index], block, summand);
        add(sum, summand);
    }
}

/* Zero the numbers at the end of a block that belong to no weight. The last of `gap_starts` is the end of all blocks. */
static void zero_padding(void *values, size_t number_bytes, const size_t *gap_starts, size_t block) {
    while (*gap_starts < block * BLOCK) gap_starts++;
    size_t used = *gap_starts - block * BLOCK;
    if (used < BLOCK) memset((char *)values + used * number_bytes, 0, (BLOCK - used) * number_bytes);
}

void encode_with_feedback(const Codec *codec, float *blocks, uint8_t *message, size_t first, size_t last) {
    for (size_t block = first; block < last; block++) {
        float *values = blocks + block * BLOCK;
        Block sent;
        prefetch_next(values, sizeof *values);
        encode(codec, values, message, block);
        decode(codec, message, block, sent);
        subtract(values, sent);
    }
}

void add_sum(const Codec *codec, float *blocks, const uint8_t **summands, size_t count, size_t divisor, size_t first,
             size_t last) {
    for (size_t block = first; block < last; block++) {
        float *values = blocks + block * BLOCK;
        Block sum;
        prefetch_next(values, sizeof *values);
        decode_sum(codec, summands, count, block, sum);
        divide(sum, divisor);
        add(values, sum);
    }
}

/* --- local SGD ---------------------------------------------------------------------------------------------------- */

LOOP void apply_mean(float *restrict weights, float *restrict anchor, float *restrict residual,
                     const bfloat *restrict change, const float *restrict mean, int error_in_weights) {
    for (int i = 0; i < BLOCK; i++) {
        anchor[i] += mean[i];
        float excess = from_bfloat(change[i]) - mean[i];
        if (error_in_weights) {
            excess -= residual[i];
            residual[i] = 0;
        }
        weights[i] -= excess;
    }
}

LOOP void measure_change(const float *restrict weights, const float *restrict anchor, bfloat *restrict change) {
    for (int i = 0; i < BLOCK; i++) change[i] = to_bfloat(weights[i] - anchor[i]);
}

LOOP void add_bfloats(float *restrict to, const bfloat *restrict values) {
    for (int i = 0; i < BLOCK; i++) to[i] += from_bfloat(values[i]);
}

void local_sgd(const Codec *codec, float *weights, const size_t *gap_starts, float *anchor, float *residual,
               bfloat *change, const uint8_t **summands, size_t count, size_t ranks, size_t error_in_weights,
               size_t take_change, size_t first, size_t last) {
    for (size_t block = first; block < last; block++) {
        size_t at = block * BLOCK;
        prefetch_next(weights + at, sizeof *weights);
        if (count) {
            Block mean;
            decode_sum(codec, summands, count, block, mean);
            prefetch_next(anchor + at, sizeof *anchor);
            divide(mean, ranks);
            apply_mean(weights + at, anchor + at, residual + at, change + at, mean, error_in_weights);
        }
        if (take_change) {
            prefetch_next(residual + at, sizeof *residual);
            measure_change(weights + at, anchor + at, change + at);
            zero_padding(change + at, sizeof *change, gap_starts, block);
            prefetch_next(change + at, sizeof *change);
            add_bfloats(residual + at, change + at);
        }
    }
}

/* --- gossip ------------------------------------------------------------------------------------------------------- */

typedef struct {
    bfloat *anchor;
    uint8_t *sent;
    const uint8_t *received; /* null if `sent` is an offer */
} Swap;

LOOP void measure_step(const float *restrict weights, const bfloat *restrict reference,
                       const bfloat *restrict before_step, float *restrict step) {
    for (int i = 0; i < BLOCK; i++)
        step[i] = round_to_bfloat(round_to_bfloat(weights[i] - from_bfloat(reference[i])) - from_bfloat(before_step[i]));
}

LOOP void extrapolate(const float *restrict weights, const bfloat *restrict anchor, const float *restrict step,
                      float lookahead, float *restrict message) {
    for (int i = 0; i < BLOCK; i++)
        message[i] = round_to_bfloat(round_to_bfloat(weights[i] - from_bfloat(anchor[i])) + lookahead * step[i]);
}

LOOP void note_weights(const float *restrict weights, const bfloat *restrict reference, bfloat *restrict before_step) {
    for (int i = 0; i < BLOCK; i++) before_step[i] = to_bfloat(weights[i] - from_bfloat(reference[i]));
}

LOOP void complete_swap(const Codec *codec, float *restrict weights, const Swap *swap, size_t block, float mixing) {
    bfloat *anchor = swap->anchor + block * BLOCK;
    Block own, other;
    prefetch_next(anchor, sizeof *anchor);
    decode(codec, swap->sent, block, own);
    decode(codec, swap->received, block, other);
    for (int i = 0; i < BLOCK; i++) {
        weights[i] = weights[i] + mixing * other[i] - mixing * own[i];
        anchor[i] = to_bfloat(from_bfloat(anchor[i]) + 0.5f * (own[i] + other[i]));
    }
}

void gossip(const Codec *codec, float *weights, const size_t *gap_starts, const bfloat *reference, bfloat *before_step,
            const Swap *swaps, size_t count, const Swap *outgoing, float mixing, float lookahead, size_t first,
            size_t last) {
    for (size_t block = first; block < last; block++) {
        size_t at = block * BLOCK;
        Block step, message;
        prefetch_next(weights + at, sizeof *weights);
        if (outgoing) measure_step(weights + at, reference + at, before_step + at, step);
        for (size_t index = 0; index < count; index++) complete_swap(codec, weights + at, swaps + index, block, mixing);
        prefetch_next(before_step + at, sizeof *before_step);
        if (outgoing) {
            extrapolate(weights + at, outgoing->anchor + at, step, lookahead, message);
            zero_padding(message, sizeof *message, gap_starts, block);
            encode(codec, message, outgoing->sent, block);
            if (outgoing->received) complete_swap(codec, weights + at, outgoing, block, mixing);
        }
        prefetch_next(reference + at, sizeof *reference);
        note_weights(weights + at, reference + at, before_step + at);
        zero_padding(before_step + at, sizeof *before_step, gap_starts, block);
    }
}

/* --- the asynchronous mean ---------------------------------------------------------------------------------------- */

LOOP void subtract_bfloats(float *restrict from, const bfloat *restrict values) {
    for (int i = 0; i < BLOCK; i++) from[i] -= from_bfloat(values[i]);
}

LOOP void offset_of_pending(bfloat *restrict offset, const float *restrict pending, float factor) {
    for (int i = 0; i < BLOCK; i++) offset[i] = to_bfloat(factor * pending[i]);
}

LOOP void offset_of_momentum(bfloat *restrict offset, const float *restrict mean, float mean_factor,
                             const float *restrict offer, float offer_factor) {
    for (int i = 0; i < BLOCK; i++)
        offset[i] = to_bfloat(round_to_bfloat(mean_factor * mean[i]) + offer_factor * offer[i]);
}

void async_mean(const Codec *codec, float *weights, float *anchor, const float *older_sum, const uint8_t **means,
                size_t count, const uint8_t *offer, size_t has_offer_returned, uint8_t *new_offer, bfloat *offset,
                float mean_factor, float offer_factor, float pending_factor, size_t first, size_t last) {
    for (size_t block = first; block < last; block++) {
        size_t at = block * BLOCK;
        float *pending = weights + at;
        Block mean, own;
        subtract(pending, anchor + at);
        prefetch_next(pending, sizeof *pending);
        if (older_sum) add(anchor + at, older_sum + at);
        for (size_t index = 0; index < count; index++) {
            decode(codec, means[index], block, mean);
            add(anchor + at, mean);
        }
        if (offer) decode(codec, offer, block, own);
        if (offer && has_offer_returned) subtract(pending, own);
        if (offset) subtract_bfloats(pending, offset + at);
        prefetch_next(anchor + at, sizeof *anchor);
        if (new_offer) encode(codec, pending, new_offer, block);
        if (offset) {
            prefetch_next(offset + at, sizeof *offset);
            if (pending_factor)
                offset_of_pending(offset + at, pending, pending_factor);
            else if (count && offer)
                offset_of_momentum(offset + at, mean, mean_factor, own, offer_factor);
            else
                memset(offset + at, 0, BLOCK * sizeof *offset);
            add_bfloats(pending, offset + at);
        }
        add(pending, anchor + at);
    }
}
