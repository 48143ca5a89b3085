/* A disk that loses what was not synced, as in a power cut. This library is loaded into a process before the C library. It notes how to
 * undo each change below a folder, and which files and folders were synced. power.rs reads the notes backwards. Until then, processes see
 * all that they have written, synced or not, as the page cache shows it.
 *
 * A note is five numbers of 64 bits, and then as many bytes as the last of them says:
 *   'W'  file    offset  size  n   bytes or length of a file change; before, the file had this size, and these bytes at this offset
 *   'N'  folder  inode   0     n   the name in these bytes changes in a folder; before, it belonged to this inode, or to nobody (0)
 *   'S'  either  place   0     0   everything that was noted of a file or folder before this place in the notes is durable
 * Each process writes its notes to a file of its own. The files are numbered in the order in which the processes have started. A note is
 * appended in one step, before its change. So threads need no lock, and a sync covers at least the changes that had ended when it began.
 *
 * Beside the notes is `kept.INODE`. It is a second name of a file that was changed, or a folder that was removed. So these can be put back,
 * and no inode is used twice. sync_file_range is not here, because it makes nothing durable. Links and files without a name are not here
 * either, because nobody uses them. */
#undef _FORTIFY_SOURCE
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

static const char *below, *beside;
static int notes = -1, lies;

__attribute__((constructor)) static void begin(void) {
    below = getenv("TEST_POWER_BELOW");
    beside = getenv("TEST_POWER_NOTES");
    lies = getenv("TEST_POWER_LIES") != NULL;
    for (int number = 0; below && beside && notes < 0; number++) {
        char path[PATH_MAX];
        snprintf(path, sizeof path, "%s/%06d", beside, number);
        notes = (int)syscall(SYS_openat, AT_FDCWD, path, O_CREAT | O_EXCL | O_WRONLY | O_APPEND | O_CLOEXEC, 0600);
        if (notes < 0 && errno != EEXIST) {
            abort();
        }
    }
}

static void note(uint64_t kind, uint64_t inode, uint64_t at, uint64_t size, const void *bytes, size_t length) {
    uint64_t head[] = {kind, inode, at, size, length};
    struct iovec parts[] = {{head, sizeof head}, {(void *)bytes, length}};
    if (syscall(SYS_writev, notes, parts, 2) != (long)(sizeof head + length)) {
        abort();
    }
}

static void kept(ino_t inode, char *path) {
    snprintf(path, PATH_MAX, "%s/kept.%llu", beside, (unsigned long long)inode);
}

/* Finds the whole path of a name in an open folder, or of an open file if the name is empty. Returns 1 if it is below the test's folder. */
static int place(int at, const char *name, char *path) {
    ssize_t length = 0;
    if (notes < 0 || !name) {
        return 0;
    }
    if (name[0] != '/') {
        char link[64] = "/proc/self/cwd";
        if (at != AT_FDCWD) {
            snprintf(link, sizeof link, "/proc/self/fd/%d", at);
        }
        length = readlink(link, path, PATH_MAX - 2);
        if (length < 0) {
            return 0;
        }
        path[length++] = '/';
    }
    snprintf(path + length, PATH_MAX - length, "%s", name);
    return !strncmp(path, below, strlen(below)) && path[strlen(below)] == '/';
}

/* Notes a name that is about to be created, removed or moved. */
static void name_changes(const char *path, char *keep) {
    char folder[PATH_MAX];
    struct stat parent, file;
    strcpy(folder, path);
    char *name = strrchr(folder, '/');
    *name++ = 0;
    if (stat(folder, &parent)) {
        return; /* Without the folder, the change will fail too. */
    }
    int there = !lstat(path, &file);
    if (there) {
        kept(file.st_ino, keep);
        if (!S_ISDIR(file.st_mode) && linkat(AT_FDCWD, path, AT_FDCWD, keep, 0) && errno != EEXIST) {
            abort();
        }
    }
    note('N', parent.st_ino, there ? file.st_ino : 0, 0, name, strlen(name));
}

/* Notes bytes of an open file that are about to be written or cut off. Standard output and errors are left out. */
static void content_changes(int fd, uint64_t offset, uint64_t length) {
    char path[PATH_MAX], keep[PATH_MAX], link[64];
    struct stat file;
    if (fd <= STDERR_FILENO || !place(fd, "", path) || fstat(fd, &file) || !S_ISREG(file.st_mode)) {
        return;
    }
    kept(file.st_ino, keep);
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    if (linkat(AT_FDCWD, link, AT_FDCWD, keep, AT_SYMLINK_FOLLOW) && errno != EEXIST) {
        abort();
    }
    uint64_t size = file.st_size, left = offset < size ? size - offset : 0;
    length = length < left ? length : left;
    char *old = malloc(length + 1);
    /* Open the file again, because `fd` may be open only for writing. */
    int reader = (int)syscall(SYS_openat, AT_FDCWD, keep, O_RDONLY | O_CLOEXEC);
    if (!old || pread(reader, old, length, offset) != (ssize_t)length) {
        abort();
    }
    note('W', file.st_ino, offset, size, old, length);
    close(reader);
    free(old);
}

ssize_t write(int fd, const void *bytes, size_t length) {
    content_changes(fd, lseek(fd, 0, SEEK_CUR), length);
    return syscall(SYS_write, fd, bytes, length);
}

ssize_t writev(int fd, const struct iovec *parts, int count) {
    uint64_t length = 0;
    for (int part = 0; part < count; part++) {
        length += parts[part].iov_len;
    }
    content_changes(fd, lseek(fd, 0, SEEK_CUR), length);
    return syscall(SYS_writev, fd, parts, count);
}

ssize_t pwrite(int fd, const void *bytes, size_t length, off_t offset) {
    content_changes(fd, offset, length);
    return syscall(SYS_pwrite64, fd, bytes, length, offset);
}

int ftruncate(int fd, off_t length) {
    content_changes(fd, length, UINT64_MAX);
    return (int)syscall(SYS_ftruncate, fd, length);
}

static int sync_by(long call, int fd) {
    char path[PATH_MAX];
    struct stat file;
    int noted = place(fd, "", path) && !fstat(fd, &file);
    off_t before = noted ? lseek(notes, 0, SEEK_END) : 0;
    int failed = (int)syscall(call, fd);
    if (noted && !failed && !lies) {
        note('S', file.st_ino, before, 0, NULL, 0);
    }
    return failed;
}

int fsync(int fd) { return sync_by(SYS_fsync, fd); }
int fdatasync(int fd) { return sync_by(SYS_fdatasync, fd); }

int openat(int at, const char *name, int flags, ...) {
    char path[PATH_MAX], keep[PATH_MAX];
    va_list more;
    va_start(more, flags);
    mode_t mode = flags & (O_CREAT | __O_TMPFILE) ? va_arg(more, mode_t) : 0;
    va_end(more);
    if (!(flags & (O_CREAT | O_TRUNC)) || !place(at, name, path)) {
        return (int)syscall(SYS_openat, at, name, flags, mode);
    }
    name_changes(path, keep);
    int fd = (int)syscall(SYS_openat, at, name, flags & ~O_TRUNC, mode);
    return fd >= 0 && (flags & O_TRUNC) && ftruncate(fd, 0) ? -1 : fd;
}

int open(const char *name, int flags, ...) {
    va_list more;
    va_start(more, flags);
    mode_t mode = flags & (O_CREAT | __O_TMPFILE) ? va_arg(more, mode_t) : 0;
    va_end(more);
    return openat(AT_FDCWD, name, flags, mode);
}

int mkdir(const char *name, mode_t mode) {
    char path[PATH_MAX], keep[PATH_MAX];
    if (place(AT_FDCWD, name, path)) {
        name_changes(path, keep);
    }
    return (int)syscall(SYS_mkdirat, AT_FDCWD, name, mode);
}

int rename(const char *from, const char *to) {
    char path[PATH_MAX], keep[PATH_MAX];
    for (int end = 0; end < 2; end++) {
        if (place(AT_FDCWD, end ? to : from, path)) {
            name_changes(path, keep);
        }
    }
    return (int)syscall(SYS_renameat2, AT_FDCWD, from, AT_FDCWD, to, 0);
}

static int is_empty(const char *path) {
    DIR *folder = opendir(path);
    int entries = 0;
    while (folder && readdir(folder)) {
        entries++;
    }
    return folder && !closedir(folder) && entries == 2;
}

int unlinkat(int at, const char *name, int flags) {
    char path[PATH_MAX], keep[PATH_MAX];
    if (place(at, name, path)) {
        name_changes(path, keep);
        if ((flags & AT_REMOVEDIR) && is_empty(path)) {
            return (int)syscall(SYS_renameat2, AT_FDCWD, path, AT_FDCWD, keep, 0);
        }
    }
    return (int)syscall(SYS_unlinkat, at, name, flags);
}

int unlink(const char *name) { return unlinkat(AT_FDCWD, name, 0); }
int rmdir(const char *name) { return unlinkat(AT_FDCWD, name, AT_REMOVEDIR); }

/* Programs with large files know the functions under these names. */
int open64(const char *, int, ...) __attribute__((alias("open")));
int openat64(int, const char *, int, ...) __attribute__((alias("openat")));
int ftruncate64(int, off64_t) __attribute__((alias("ftruncate")));
ssize_t pwrite64(int, const void *, size_t, off64_t) __attribute__((alias("pwrite")));
