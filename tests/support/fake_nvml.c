/* A fake of NVIDIA's management library. FAKE_GPUS describes its GPUs, one word each:

     GPU-a              an ordinary GPU
     GPU-b/MIG-1/MIG-2  in MIG mode, with two instances; the slots between them are empty
     GPU-c/             in MIG mode, without instances
     taken              belongs to another job
     lost               has fallen off the bus */

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum { SUCCESS = 0, NO_PERMISSION = 4, NOT_FOUND = 6, GPU_IS_LOST = 15, MOST = 16, SLOTS = 7, LENGTH = 96 };

static char uuids[MOST][LENGTH], instances[MOST][SLOTS][LENGTH];
static int split[MOST], here;

int nvmlInitWithFlags(unsigned flags) {
    const char *described = getenv("FAKE_GPUS");
    if (!described) return 9; /* the driver is not loaded */
    char *text = strdup(described), *outer, *inner;
    here = 0;
    for (char *gpu = strtok_r(text, " ", &outer); gpu; gpu = strtok_r(NULL, " ", &outer), here++) {
        split[here] = strchr(gpu, '/') != NULL;
        snprintf(uuids[here], LENGTH, "%s", strtok_r(gpu, "/", &inner));
        for (int slot = 0; slot < SLOTS; slot++) instances[here][slot][0] = 0;
        char *instance;
        for (int slot = 1; slot < SLOTS && (instance = strtok_r(NULL, "/", &inner)); slot += 2)
            snprintf(instances[here][slot], LENGTH, "%s", instance);
    }
    free(text);
    return SUCCESS;
}

int nvmlShutdown(void) { return SUCCESS; }

const char *nvmlErrorString(int code) { return code == GPU_IS_LOST ? "GPU is lost" : "Unknown Error"; }

int nvmlDeviceGetCount_v2(unsigned *count) { return *count = here, SUCCESS; }

int nvmlDeviceGetHandleByIndex_v2(unsigned number, void **device) {
    if (!strcmp(uuids[number], "taken")) return NO_PERMISSION;
    if (!strcmp(uuids[number], "lost")) return GPU_IS_LOST;
    return *device = uuids[number], SUCCESS;
}

int nvmlDeviceGetUUID(const char *device, char *uuid, unsigned length) {
    return snprintf(uuid, length, "%s", device), SUCCESS;
}

static int number_of(const char *device) { return (int)((device - uuids[0]) / LENGTH); }

int nvmlDeviceGetMigMode(const char *device, unsigned *current, unsigned *pending) {
    return *current = *pending = (unsigned)split[number_of(device)], SUCCESS;
}

int nvmlDeviceGetMaxMigDeviceCount(const char *device, unsigned *count) {
    return (void)device, *count = SLOTS, SUCCESS;
}

int nvmlDeviceGetMigDeviceHandleByIndex(const char *device, unsigned slot, void **instance) {
    *instance = instances[number_of(device)][slot];
    return *(char *)*instance ? SUCCESS : NOT_FOUND;
}
