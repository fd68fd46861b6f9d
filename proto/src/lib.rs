//! The project's gRPC interfaces, generated at build time from this crate's `.proto` files.
//!
//! `addax.engine.v1` is the API of a node's agent, which managers and other agents call. The `.proto` file is its
//! contract. `csi.v1` is the API that a container orchestrator calls on the CSI driver.

/// `csi.v1`: the Container Storage Interface.
#[allow(missing_debug_implementations, clippy::all)]
pub mod csi_v1 {
    tonic::include_proto!("csi.v1");
}

/// `addax.backup.v1`: jobs that an agent runs on a backup target.
pub use addax::backup::v1 as backup_v1;
/// `addax.credentials.v1`: certificates and host keys from the cluster controller.
pub use addax::credentials::v1 as credentials_v1;
/// `addax.engine.v1`: disks, replicas, engines and their state changes on one node.
pub use addax::engine::v1 as engine_v1;

/// The modules mirror the package names, because the generated code refers to other packages by relative paths.
#[allow(missing_debug_implementations, clippy::all)]
mod addax {
    pub mod backup {
        pub mod v1 {
            tonic::include_proto!("addax.backup.v1");
        }
    }

    pub mod credentials {
        pub mod v1 {
            tonic::include_proto!("addax.credentials.v1");
        }
    }

    pub mod engine {
        pub mod v1 {
            tonic::include_proto!("addax.engine.v1");
        }
    }
}

impl std::fmt::Debug for engine_v1::Keys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Keys").finish_non_exhaustive()
    }
}

impl std::fmt::Debug for backup_v1::Target {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Target").field("name", &self.name).finish_non_exhaustive()
    }
}
