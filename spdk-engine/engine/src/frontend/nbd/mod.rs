//! NBD server for QEMU, fio, libnbd and other clients without NVMe, and its RPC methods. It follows the NBD protocol
//! specification and supports the fixed newstyle handshake, structured replies, `base:allocation`, multiple
//! connections per export, and Unix and TCP sockets.
//!
//! *Flow.* `server` accepts → `handshake` → `transmission` on a data core, using the frames defined in `wire`.
//!
//! *Invariants.* Any client that can reach a socket may use all its exports. A writable
//! export is the only writer of its bdev. Removing an export completes only after all its I/O has completed, and an
//! export is removed with its bdev. A connection may access the bdev's current size, regardless of the size announced
//! to it.
//!
//! *Temporary exports.* A temporary export accepts one connection, and is removed when that connection ends or if no
//! client connects in time. It therefore never outlives the process that uses it. It does not claim its bdev, so the
//! caller must exclude other writers. A *fill export* is a temporary export that bypasses the gate of a mirror.

mod handshake;
mod server;
#[cfg(test)]
mod tests;
mod transmission;
mod wire;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::rc::Rc;
use std::sync::Arc;

use engine_rpc::frontend::{NbdExport, NbdExportName, NbdExportStatus};
use engine_rpc::method;
use futures::FutureExt;
use serde_json::json;

use crate::bdev::mirror;
use engine_app::App;
use engine_app::rpc::params::decode_failed;
use engine_app::rpc::{Methods, RpcError, RpcResult, When};
use engine_bdev::registry::{Access, BdevEvent, UNREGISTER_DEADLINE_NS};
use server::{Export, Server};

const NAME_BYTES_MAX: usize = 256;

/// NBD servers by address.
#[derive(Default)]
struct Servers(RefCell<BTreeMap<String, Server>>);

/// Registers this module's RPC methods.
pub fn register(m: &mut Methods) {
    m.add(method::addax_nbd_add_export.name, When::Runtime, |app, p| async move {
        let config = serde_json::from_value(p.unwrap_or_default());
        add(&app, config.map_err(|error| RpcError::invalid_params(error.to_string()))?)
    });
    m.serve(method::addax_nbd_remove_export, decode_failed, async |app, name| remove(app.clone(), name).await);
    m.add(method::addax_nbd_get_exports.name, When::Runtime, |app, _| async move {
        let status = |export: &Rc<Export>| {
            json!(NbdExportStatus { export: export.config.clone(), connections: export.connections.get() })
        };
        Ok(exports(&app).iter().map(status).collect())
    });
    m.add_config("nbd", |app| {
        let lasting = exports(app).into_iter().filter(|export| !export.config.temporary);
        lasting.map(|export| ("addax_nbd_add_export".to_owned(), json!(export.config))).collect()
    });
}

fn exports(app: &App) -> Vec<Rc<Export>> {
    app.module(Servers::default)
        .0
        .borrow()
        .values()
        .flat_map(|server| server.exports.borrow().clone().into_values())
        .collect()
}

fn add(app: &App, config: NbdExport) -> RpcResult {
    let NbdExport { address, name, .. } = &config;
    if name.len() > NAME_BYTES_MAX {
        return Err(RpcError::invalid_params(format!("name {name:?}: at most {NAME_BYTES_MAX} bytes are allowed")));
    }
    let there = app.clone();
    let named = NbdExportName { address: address.clone(), name: name.clone() };
    let listener = move |event| {
        if event == BdevEvent::Removing {
            // The error is ignored because the registry logs descriptors that are not closed in time.
            there.core().spawn(remove(there.clone(), named.clone()).map(drop));
        }
    };
    // `ReadOnly` is the only mode that is compatible with every claim. The export itself decides whether to write.
    let access = if config.read_only || config.temporary { Access::ReadOnly } else { Access::WriteOne("nbd") };
    let desc = app.registry().open(&config.bdev_name, access, listener);
    let desc = desc.map_err(|error| RpcError::new((-error.errno()).into(), error.to_string()))?;
    if config.fill && !config.temporary {
        return Err(RpcError::invalid_params("fill is set without temporary; a fill export must be temporary"));
    }
    let entry = if config.fill { mirror::fill_entry(app, &config.bdev_name)? } else { Arc::clone(desc.entry()) };
    let refused = |error| RpcError::invalid_params(format!("address {address:?}: {error}"));
    let exports = match app.module(Servers::default).0.borrow_mut().entry(address.clone()) {
        Entry::Occupied(server) => Rc::clone(&server.get().exports),
        Entry::Vacant(place) => Rc::clone(&place.insert(Server::start(app, address).map_err(refused)?).exports),
    };
    if exports.borrow().contains_key(name) {
        return Err(RpcError::new((-libc::EEXIST).into(), format!("name {name:?} is taken at {address}")));
    }
    let named = NbdExportName { address: address.clone(), name: name.clone() };
    let export = Export::new(config, desc, entry);
    exports.borrow_mut().insert(named.name.clone(), Rc::clone(&export));
    if export.config.temporary {
        let there = app.clone();
        app.core().spawn(async move {
            if export.wait_until_unused(there.core()).await {
                drop(export);
                // The connection has ended, so there is no I/O that could make the removal time out.
                let _ = remove(there, named).await;
            }
        });
    }
    Ok(json!(true))
}

async fn remove(app: App, NbdExportName { address, name }: NbdExportName) -> RpcResult<()> {
    let servers = app.module(Servers::default);
    let export = servers.0.borrow().get(&address).and_then(|server| server.exports.borrow_mut().remove(&name));
    let export =
        export.ok_or_else(|| RpcError::new((-libc::ENODEV).into(), format!("no export {name:?} at {address}")))?;
    servers.0.borrow_mut().retain(|_, server| !server.exports.borrow().is_empty());
    app.core().timeout(UNREGISTER_DEADLINE_NS, export.end()).await.ok_or_else(|| RpcError::errno(libc::ETIMEDOUT))?;
    Ok(())
}
