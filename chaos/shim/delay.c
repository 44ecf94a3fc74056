/*
 * A long network link, for kernels without netem: delay DEVICE MICROSECONDS JITTER LOSS
 *
 * Every packet that is routed into the TUN device comes out of it again after the delay. TCP therefore behaves as it does over
 * a real distance. Up to JITTER microseconds are added at random, without changing the order. LOSS of a million packets are
 * dropped, and so are those beyond QUEUED_MAX bytes under way. The bandwidth is not limited.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/if.h>
#include <linux/if_tun.h>
#include <poll.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <time.h>
#include <unistd.h>

#define QUEUED_MAX (256u << 20)
#define SECOND 1000000000
/* Packets that are read before those that are due get their turn. */
#define BURST 64

struct packet {
    struct packet *next;
    int64_t due;
    size_t length;
    char bytes[];
};

static int64_t now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return (int64_t)time.tv_sec * SECOND + time.tv_nsec;
}

int main(int count, char **arguments) {
    if (count != 5) {
        fputs("usage: delay DEVICE MICROSECONDS JITTER LOSS\n", stderr);
        return 2;
    }
    int64_t delay = atoll(arguments[2]) * 1000;
    int64_t jitter = atoll(arguments[3]) * 1000;
    double loss = atof(arguments[4]) / 1e6;
    /* With offloads, TCP passes up to 64 KiB in one packet, which keeps this program cheap. But losses must hit real packets. */
    unsigned offloads = loss > 0 ? TUN_F_CSUM : TUN_F_CSUM | TUN_F_TSO4;
    struct ifreq request = {.ifr_flags = IFF_TUN | IFF_NO_PI | IFF_VNET_HDR};
    strncpy(request.ifr_name, arguments[1], IFNAMSIZ - 1);
    int device = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
    if (device < 0 || ioctl(device, TUNSETIFF, &request) < 0 || ioctl(device, TUNSETOFFLOAD, offloads) < 0) {
        perror(arguments[1]);
        return 1;
    }
    static char buffer[1 << 17];
    struct packet *first = NULL, *last = NULL;
    size_t queued = 0;
    for (;;) {
        int64_t left = 0;
        while (first && (left = first->due - now()) <= 0) {
            struct packet *packet = first;
            if (write(device, packet->bytes, packet->length) < 0) {
                perror("a packet is lost");
            }
            first = packet->next;
            queued -= packet->length;
            free(packet);
        }
        struct pollfd readable = {.fd = device, .events = POLLIN};
        struct timespec wait = {left / SECOND, left % SECOND};
        if (ppoll(&readable, 1, first ? &wait : NULL, NULL) > 0 && !(readable.revents & POLLIN)) {
            /* The device is gone. */
            return 1;
        }
        ssize_t length;
        for (int turn = 0; turn < BURST && (length = read(device, buffer, sizeof buffer)) > 0; turn++) {
            struct packet *packet = queued < QUEUED_MAX && drand48() >= loss ? malloc(sizeof *packet + length) : NULL;
            if (!packet) {
                continue;
            }
            *packet = (struct packet){.due = now() + delay + (int64_t)(drand48() * jitter), .length = length};
            memcpy(packet->bytes, buffer, length);
            *(first ? &last->next : &first) = packet;
            last = packet;
            queued += length;
        }
    }
}
