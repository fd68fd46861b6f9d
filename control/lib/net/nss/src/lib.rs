//! Keeps a static binary from loading the machine's name service modules.
//!
//! Even a static glibc loads the modules that `/etc/nsswitch.conf` lists. They bring a second C library into the process,
//! and those with thread-local storage, such as systemd's, crash it.

/// Restricts the lookups of a static binary to the files in `/etc` and to DNS, which glibc has built in. In a dynamically
/// linked binary, this function does nothing.
///
/// Call it at the start of `main` in every program that looks up a user, a group or a host.
#[allow(unsafe_code)]
pub fn use_built_in_services() {
    #[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
    for (database, services) in [(c"passwd", c"files"), (c"group", c"files"), (c"hosts", c"files dns")] {
        use std::ffi::{c_char, c_int};

        unsafe extern "C" {
            fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
        }
        // SAFETY: The declaration matches <nss.h>, and both arguments are static C strings. glibc never frees the list
        // that it replaces, so a lookup in progress remains valid.
        let result = unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) };
        assert_eq!(result, 0, "glibc rejected the services {services:?} for the database {database:?}");
    }
}
