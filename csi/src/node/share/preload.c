// The library that the share server loads into NFS-Ganesha. preload.rs states its contract.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <link.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

// The function that the wrapper of the same name replaces.
#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))

// Names are spread over several locks, so that unrelated renames can share one commit of the journal.
#define LOCKS 256
static pthread_mutex_t locks[LOCKS] = {[0 ... LOCKS - 1] = PTHREAD_MUTEX_INITIALIZER};

// The root of the file system, or -1 if its mount options already make attribute changes durable.
static int root = -1;

__attribute__((constructor)) static void open_root(void)
{
	const char *path = getenv("ADDAX_SYNC_ROOT");
	if (path != NULL && (root = open(path, O_RDONLY | O_DIRECTORY | O_CLOEXEC)) < 0) {
		fprintf(stderr, "cannot open %s to sync attribute changes: %m\n", path);
		_exit(1);
	}
}

// NFS-Ganesha loads its backend with RTLD_DEEPBIND, which would bind it to the C library instead of these wrappers.
void *dlopen(const char *path, int flags)
{
	return REAL(dlopen)(path, flags & ~RTLD_DEEPBIND);
}

static pthread_mutex_t *lock_of(const char *name)
{
	unsigned hash = 0;
	while (*name != '\0')
		hash = hash * 31 + (unsigned char)*name++;
	return &locks[hash % LOCKS];
}

// The result of an operation in NFS-Ganesha.
struct status {
	int major;
	int minor;
};

// These are the parameters of version 4, which ganesha.rs requires.
struct status fsal_rename(void *from, const char *old_name, void *to, const char *new_name)
{
	pthread_mutex_t *source = lock_of(old_name);
	pthread_mutex_t *target = lock_of(new_name);
	// A fixed order prevents a deadlock with the opposite rename.
	pthread_mutex_lock(source < target ? source : target);
	if (source != target)
		pthread_mutex_lock(source < target ? target : source);
	struct status status = REAL(fsal_rename)(from, old_name, to, new_name);
	if (source != target)
		pthread_mutex_unlock(target);
	pthread_mutex_unlock(source);
	return status;
}

struct status fsal_remove(void *directory, const char *name)
{
	pthread_mutex_t *lock = lock_of(name);
	pthread_mutex_lock(lock);
	struct status status = REAL(fsal_remove)(directory, name);
	pthread_mutex_unlock(lock);
	return status;
}

// Whether one of the relocations that the tags of `dynamic` locate refers to the symbol `name`.
static bool relocates(const ElfW(Dyn) *dynamic, int table_tag, int size_tag, const char *name)
{
	ElfW(Addr) values[DT_NUM] = {0};
	for (; dynamic->d_tag != DT_NULL; dynamic++)
		if (dynamic->d_tag < DT_NUM)
			values[dynamic->d_tag] = dynamic->d_un.d_ptr;
	const ElfW(Rela) *table = (const void *)values[table_tag];
	const ElfW(Sym) *symbols = (const void *)values[DT_SYMTAB];
	for (size_t i = 0; i < values[size_tag] / sizeof *table; i++)
		if (strcmp((const char *)values[DT_STRTAB] + symbols[ELF64_R_SYM(table[i].r_info)].st_name, name) == 0)
			return true;
	return false;
}

// The library that defines fsal_rename is also its caller. It reaches the wrapper only if it calls through a relocation.
__attribute__((constructor)) static void require_locked_renames(void)
{
	Dl_info info;
	struct link_map *library;
	// The program that starts the server loads this library too, and has no such function.
	void *real = REAL(fsal_rename);
	if (real == NULL || !dladdr1(real, &info, (void **)&library, RTLD_DL_LINKMAP))
		return;
	if (relocates(library->l_ld, DT_JMPREL, DT_PLTRELSZ, "fsal_rename") ||
	    relocates(library->l_ld, DT_RELA, DT_RELASZ, "fsal_rename"))
		return;
	fprintf(stderr,
		"%s bypasses the lock around renames, so concurrent renames of one file could all succeed; install a build of "
		"NFS-Ganesha that is linked without -Bsymbolic-functions, such as Debian's\n",
		info.dli_fname);
	_exit(1);
}

// Makes a successful change durable. fsync cannot do this: it rejects symbolic links and special files, and it would
// consume a writeback error that a concurrent WRITE on the same descriptor must report.
static int synced(int result)
{
	return result == 0 && root >= 0 ? syncfs(root) : result;
}

#define SYNCED(name, parameters, arguments) \
	int name parameters { return synced(REAL(name) arguments); }

SYNCED(ftruncate64, (int fd, off64_t size), (fd, size))
SYNCED(fchmod, (int fd, mode_t mode), (fd, mode))
SYNCED(fchmodat, (int fd, const char *name, mode_t mode, int flags), (fd, name, mode, flags))
SYNCED(fchown, (int fd, uid_t user, gid_t group), (fd, user, group))
SYNCED(fchownat, (int fd, const char *name, uid_t user, gid_t group, int flags), (fd, name, user, group, flags))
SYNCED(futimens, (int fd, const struct timespec times[2]), (fd, times))
SYNCED(utimensat, (int fd, const char *name, const struct timespec times[2], int flags), (fd, name, times, flags))

// Makes the truncation by an open durable. An exclusive creation has nothing to truncate.
static int opened(int fd, int flags)
{
	if (fd < 0 || (flags & (O_TRUNC | O_EXCL)) != O_TRUNC || synced(0) == 0)
		return fd;
	close(fd);
	return -1;
}

int open_by_handle_at(int mount, struct file_handle *handle, int flags)
{
	return opened(REAL(open_by_handle_at)(mount, handle, flags), flags);
}

int openat64(int directory, const char *name, int flags, ...)
{
	va_list rest;
	va_start(rest, flags);
	mode_t mode = (flags & O_CREAT) != 0 || (flags & O_TMPFILE) == O_TMPFILE ? va_arg(rest, mode_t) : 0;
	va_end(rest);
	return opened(REAL(openat64)(directory, name, flags, mode), flags);
}
