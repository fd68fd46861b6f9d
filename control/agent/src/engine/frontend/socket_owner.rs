//! Gives a user of the node, such as that of QEMU, access to one NBD or vhost-user socket.
//!
//! The data plane creates the socket in [`SOCKET_DIR`] with mode 0600, and the agent then changes its owner. A client that
//! connects in between gets an error and retries, as it does while the data plane is down.
//!
//! *Invariants.* Only the agent's user can write to the directory, so no other user can replace a socket or plant a symbolic
//! link. Other users can enter the directory, but cannot list it. A socket is never open to anyone but the agent's user and
//! an owner that was configured.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, PermissionsExt, lchown};
use std::path::Path;
use std::time::Duration;

use addax_api::access::SOCKET_DIR;
use nix::unistd::{Group, User, getegid, geteuid};

use crate::error::{AgentError, blocking};

/// Deadline of the lookup of a user and a group, which may query a directory service.
const LOOKUP_DEADLINE: Duration = Duration::from_secs(10);
const DIRECTORY_MODE: u32 = 0o711;

/// A user, and optionally a group, of this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SocketOwner {
    user: u32,
    group: Option<u32>,
}

impl SocketOwner {
    /// Looks up `USER` or `USER:GROUP`, and creates the directory of the sockets.
    pub(super) async fn prepare(text: &str) -> Result<Self, AgentError> {
        let late = format!("the lookup of socket owner '{text}' timed out; check the node's user database");
        let text = text.to_owned();
        let work = blocking(move || {
            let owner = Self::look_up(&text)?;
            create_directory(Path::new(SOCKET_DIR)).map(|()| owner).map_err(|error| {
                AgentError::Forbidden(format!(
                    "cannot use directory {SOCKET_DIR}: {error}; a socket owner requires an agent that runs as root"
                ))
            })
        });
        tokio::time::timeout(LOOKUP_DEADLINE, work).await.map_err(|_| AgentError::Unavailable(late))??
    }

    fn look_up(text: &str) -> Result<Self, AgentError> {
        let id = |kind: &str, name: &str, by_name: fn(&str) -> Option<u32>| {
            // To chown(2), the highest ID means no change.
            let number = name.parse::<u32>().ok().filter(|id| *id != u32::MAX);
            number.or_else(|| by_name(name)).ok_or_else(|| AgentError::Invalid {
                field: "socketOwner",
                value: text.to_owned(),
                allowed: format!(
                    "the node has no {kind} '{name}'; create it, or set another name or a numeric ID and then detach \
                     and attach the volume"
                ),
            })
        };
        let user = |name: &str| id("user", name, |name| Some(User::from_name(name).ok()??.uid.as_raw()));
        let group = |name: &str| id("group", name, |name| Some(Group::from_name(name).ok()??.gid.as_raw()));
        Ok(match text.split_once(':') {
            Some((user_name, group_name)) => Self { user: user(user_name)?, group: Some(group(group_name)?) },
            None => Self { user: user(text)?, group: None },
        })
    }

    /// Makes `socket` accessible to this owner and to no earlier one. Existing connections are not affected.
    pub(super) fn apply(self, socket: &Path) -> Result<(), AgentError> {
        let group = self.group.unwrap_or_else(|| getegid().as_raw());
        let mode = if self.group.is_some() { 0o660 } else { 0o600 };
        let change = || {
            let found = fs::symlink_metadata(socket)?;
            if !found.file_type().is_socket() {
                return Err(io::Error::other("it is not a socket"));
            }
            if (found.uid(), found.gid()) != (self.user, group) {
                // The new group must not inherit the permissions of the old one.
                fs::set_permissions(socket, Permissions::from_mode(0o600))?;
                lchown(socket, Some(self.user), Some(group))?;
            }
            fs::set_permissions(socket, Permissions::from_mode(mode))
        };
        change().map_err(|error| AgentError::Internal(format!("cannot set the owner of {}: {error}", socket.display())))
    }
}

/// Creates a directory that other users can only enter. An existing one is rejected if they could have written to it.
fn create_directory(path: &Path) -> io::Result<()> {
    match fs::DirBuilder::new().mode(DIRECTORY_MODE).create(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    let found = fs::symlink_metadata(path)?;
    if !found.is_dir() || found.uid() != geteuid().as_raw() || found.mode() & 0o022 != 0 {
        return Err(io::Error::other("it is not a directory that only the agent's user can write to, so delete it"));
    }
    // The umask has removed the permissions of other users.
    fs::set_permissions(path, Permissions::from_mode(DIRECTORY_MODE))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::os::unix::net::UnixListener;

    use addax_api::access::Frontend;

    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o777
    }

    #[test]
    fn an_owner_is_a_name_or_a_number_of_this_node() {
        assert_eq!(SocketOwner::look_up("root"), Ok(SocketOwner { user: 0, group: None }));
        assert_eq!(SocketOwner::look_up("64055:root"), Ok(SocketOwner { user: 64055, group: Some(0) }));
        for text in ["no-such-user", "root:no-such-group", "root:", ":0", "0:0:0", "4294967295", "0\0"] {
            assert!(matches!(SocketOwner::look_up(text), Err(AgentError::Invalid { .. })), "{text}");
        }
    }

    #[test]
    fn only_a_socket_is_changed_and_only_a_named_group_gets_access() {
        let directory = tempfile::tempdir().unwrap();
        let [socket, link, file] = ["socket", "link", "file"].map(|name| directory.path().join(name));
        let _listener = UnixListener::bind(&socket).unwrap();
        symlink(&socket, &link).unwrap();
        fs::write(&file, "").unwrap();
        let with_group = SocketOwner { user: geteuid().as_raw(), group: Some(getegid().as_raw()) };
        with_group.apply(&socket).unwrap();
        assert_eq!(mode(&socket), 0o660);
        SocketOwner { group: None, ..with_group }.apply(&socket).unwrap();
        assert!(with_group.apply(&link).is_err() && with_group.apply(&file).is_err());
        assert_eq!(mode(&socket), 0o600);
    }

    #[test]
    fn a_directory_that_others_could_have_prepared_is_rejected() {
        let root = tempfile::tempdir().unwrap();
        let [directory, link] = ["sockets", "link"].map(|name| root.path().join(name));
        create_directory(&directory).and_then(|()| create_directory(&directory)).unwrap();
        assert_eq!(mode(&directory), 0o711);
        symlink(&directory, &link).unwrap();
        assert!(create_directory(&link).is_err());
        fs::set_permissions(&directory, Permissions::from_mode(0o731)).unwrap();
        assert!(create_directory(&directory).is_err());
    }

    #[test]
    fn the_longest_path_fits_in_a_socket_address() {
        let name = "v".repeat(52);
        assert!(addax_api::name::validate_volume_name(&format!("{name}v")).is_err());
        let path = Frontend::Vhost.owned_socket(&name, u128::MAX).unwrap();
        assert!(std::os::unix::net::SocketAddr::from_pathname(path).is_ok());
    }
}
