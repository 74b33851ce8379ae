// Preloaded into a process of kvatlas, to delay or fail its file operations.
//
//   DISK_DELAY_FILE  Each flush takes one more millisecond for every byte of this file.
//   DISK_DIRECTORY   Only operations below this directory count.
//   DISK_FAULT       A name from `faults`.
//   DISK_NUMBER      The fault strikes at this operation, of those that it applies to. The first is 1.
//   DISK_LOG         Gets the operation that was struck. Without a fault it gets every operation, with
//                    the faults that apply to it: "write ./marker: full quota eio".

#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <signal.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

#define PAGE 4096

// What an operation does.
enum { ACCESSES = 1, OPENS = 2, CHANGES = 4, GROWS = 8, WRITES = 16 };
enum { WRITE = CHANGES | GROWS | WRITES };

enum verdict { PASS, FAIL, CUT };

static const struct fault {
    const char *name;
    int applies_to;
    int error; // 0: the process is killed
    bool lasts;
} faults[] = {
    {"full", GROWS, ENOSPC, true},
    {"quota", GROWS, EDQUOT, true},
    // These two store about half of the first write.
    {"short", WRITES, ENOSPC, true},
    {"brief", WRITES, ENOSPC, false},
    {"eio", ACCESSES, EIO, false},
    {"erofs", CHANGES, EROFS, true},
    {"emfile", OPENS, EMFILE, true},
    {"kill", CHANGES, 0, false},
};
#define FAULTS (sizeof faults / sizeof *faults)

static const struct fault *fault;
static const char *directory;
static long fault_number;
static long operations;
static int log_file;

// The error follows with this thread's next write.
static __thread bool was_cut;

__attribute__((constructor)) static void begin(void) {
    if (!getenv("DISK_DIRECTORY")) return;

    const char *name = getenv("DISK_FAULT");
    for (size_t i = 0; name && i < FAULTS; i++) {
        if (strcmp(faults[i].name, name) == 0) fault = &faults[i];
    }
    if (fault) fault_number = atol(getenv("DISK_NUMBER"));

    log_file = open(getenv("DISK_LOG"), O_WRONLY | O_APPEND | O_CLOEXEC);
    directory = getenv("DISK_DIRECTORY");
}

static void record(const char *call, int effects, const char *name) {
    char line[2 * PATH_MAX];
    int length = sprintf(line, "%s .%.*s:", call, PATH_MAX, name);
    for (size_t i = 0; i < FAULTS; i++) {
        if (effects & faults[i].applies_to) length += sprintf(line + length, " %s", faults[i].name);
    }
    line[length++] = '\n';
    syscall(SYS_write, log_file, line, length);
}

static enum verdict on_path(const char *call, int effects, const char *path) {
    if (!directory || !path || strncmp(path, directory, strlen(directory)) != 0) return PASS;
    const char *name = path + strlen(directory);
    effects |= ACCESSES;

    if (!fault) record(call, effects, name);
    if (!fault || !(effects & fault->applies_to)) return PASS;

    long number = __atomic_add_fetch(&operations, 1, __ATOMIC_SEQ_CST);
    bool is_first = number == fault_number;
    if (!is_first && !was_cut && !(fault->lasts && number > fault_number)) return PASS;
    was_cut = false;

    if (is_first) record(call, effects, name);
    while (fault->error == 0) {
        kill(getpid(), SIGKILL);
    }
    errno = fault->error;
    return is_first && fault->applies_to == WRITES ? CUT : FAIL;
}

// `name` is a path that is absolute, relative to `file`, or empty.
static enum verdict on_file(const char *call, int effects, int file, const char *name) {
    if (!directory || !name || *name == '/') return on_path(call, effects, name);

    char link[40];
    char path[2 * PATH_MAX];
    sprintf(link, "/proc/self/fd/%d", file);
    ssize_t length = readlink(link, path, PATH_MAX);
    if (length < 0) return PASS;

    snprintf(path + length, PATH_MAX, "%s%s", *name ? "/" : "", name);
    return on_path(call, effects, path);
}

// The bytes that a write may store. File systems hand out whole pages, so it is cut between two of
// them. An offset of -1 is the file's position.
static ssize_t writable(const char *call, int file, off64_t offset, size_t bytes) {
    enum verdict verdict = on_file(call, WRITE, file, "");
    if (verdict != CUT) return verdict == PASS ? (ssize_t)bytes : -1;

    if (offset < 0) offset = lseek64(file, 0, SEEK_CUR);
    ssize_t half = (offset + bytes / 2 + PAGE - 1) / PAGE * PAGE - offset;
    was_cut = half > 0 && half < (ssize_t)bytes;
    return was_cut ? half : -1;
}

// Pages that the process has read before are in the page cache, and cannot fail.
static bool read_fails(const char *call, int file, off64_t offset, size_t bytes) {
    static bool cached[1 << 22];
    struct stat found;
    if (!directory || fstat(file, &found) != 0 || !S_ISREG(found.st_mode)) return false;

    if (offset < 0) offset = lseek64(file, 0, SEEK_CUR);
    off64_t end = offset + (off64_t)bytes < found.st_size ? offset + (off64_t)bytes : found.st_size;

    bool needs_disk = false;
    for (off64_t page = offset / PAGE; offset < end && page * PAGE < end; page++) {
        bool *is_cached = &cached[(found.st_ino * 1000003 + page) % sizeof cached];
        needs_disk |= !*is_cached;
        *is_cached = true;
    }
    return needs_disk && on_file(call, 0, file, "");
}

static bool flush_fails(const char *call, int file) {
    const char *delay_file = getenv("DISK_DELAY_FILE");
    struct stat delay;
    if (delay_file && stat(delay_file, &delay) == 0 && delay.st_size > 0) {
        usleep(delay.st_size * 1000);
    }
    return on_file(call, CHANGES, file, "");
}

static bool open_fails(int folder, const char *path, int flags) {
    int effects = flags & (O_ACCMODE | O_CREAT) ? OPENS | CHANGES : OPENS;
    return on_file("open", effects, folder, path);
}

// Declares `real`, the C library's function of that name.
#define REAL(name)                 \
    static __typeof__(name) *real; \
    if (!real) real = dlsym(RTLD_NEXT, #name)

// Declares `mode`, the argument after `flags`.
#define MODE                      \
    va_list rest;                 \
    va_start(rest, flags);        \
    int mode = va_arg(rest, int); \
    va_end(rest)

#define WRAP(type, name, parameters, arguments, fails) \
    type name parameters {                             \
        REAL(name);                                    \
        return fails ? -1 : real arguments;            \
    }

int open64(const char *path, int flags, ...) {
    REAL(open64);
    MODE;
    return open_fails(AT_FDCWD, path, flags) ? -1 : real(path, flags, mode);
}

int openat64(int folder, const char *path, int flags, ...) {
    REAL(openat64);
    MODE;
    return open_fails(folder, path, flags) ? -1 : real(folder, path, flags, mode);
}

DIR *opendir(const char *path) {
    REAL(opendir);
    return on_path("opendir", OPENS, path) ? NULL : real(path);
}

ssize_t write(int file, const void *buffer, size_t bytes) {
    REAL(write);
    ssize_t allowed = writable("write", file, -1, bytes);
    return allowed < 0 ? -1 : real(file, buffer, allowed);
}

ssize_t pwrite64(int file, const void *buffer, size_t bytes, off64_t offset) {
    REAL(pwrite64);
    ssize_t allowed = writable("pwrite", file, offset, bytes);
    return allowed < 0 ? -1 : real(file, buffer, allowed, offset);
}

WRAP(ssize_t, read, (int file, void *buffer, size_t bytes), (file, buffer, bytes),
     read_fails("read", file, -1, bytes))

WRAP(ssize_t, pread64, (int file, void *buffer, size_t bytes, off64_t offset),
     (file, buffer, bytes, offset), read_fails("pread", file, offset, bytes))

WRAP(ssize_t, copy_file_range,
     (int from, off64_t *from_offset, int to, off64_t *to_offset, size_t bytes, unsigned flags),
     (from, from_offset, to, to_offset, bytes, flags), on_file("copy", WRITE, to, ""))

WRAP(int, statx, (int folder, const char *path, int flags, unsigned mask, struct statx *found),
     (folder, path, flags, mask, found), on_file("stat", 0, folder, path))

WRAP(int, fsync, (int file), (file), flush_fails("fsync", file))

WRAP(int, fdatasync, (int file), (file), flush_fails("fdatasync", file))

WRAP(int, sync_file_range, (int file, off64_t offset, off64_t bytes, unsigned flags),
     (file, offset, bytes, flags), on_file("sync_range", CHANGES, file, ""))

WRAP(int, ftruncate64, (int file, off64_t bytes), (file, bytes),
     on_file("truncate", CHANGES, file, ""))

WRAP(int, rename, (const char *from, const char *to), (from, to), on_path("rename", CHANGES, from))

WRAP(int, unlink, (const char *path), (path), on_path("unlink", CHANGES, path))

WRAP(int, unlinkat, (int folder, const char *path, int flags), (folder, path, flags),
     on_file("unlink", CHANGES, folder, path))

WRAP(int, mkdir, (const char *path, mode_t mode), (path, mode),
     access(path, F_OK) != 0 && on_path("mkdir", CHANGES | GROWS, path))
