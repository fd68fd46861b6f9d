//! Common code of `passthru` and `crypto`: virtual bdevs on a single base bdev that may appear later.
//!
//! *Invariants.* A virtual bdev exists exactly as long as its base does, and claims the base. Its name is reserved from
//! the create call until the delete call. If the base is removed and returns, the virtual bdev is recreated.
//!
//! *Failures.* A failed call leaves no state behind. If the bdev cannot be created when its base appears later, the
//! error is logged and the bdev stays pending.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;

use serde_json::Value;

use super::registry::{Access, BdevEvent, Desc, Entry};
use super::{Bdev, BdevError};
use crate::app::App;
use crate::rpc::RpcError;

/// Creates the virtual bdev on its base.
pub type BdevFactory = Rc<dyn Fn(&Arc<Entry>) -> Result<Arc<dyn Bdev>, BdevError>>;

/// Configuration of a requested virtual bdev.
pub struct VirtualBdevSpec {
    pub name: String,
    /// Name, alias or UUID of the base.
    pub base: String,
    pub module: &'static str,
    pub make: BdevFactory,
    /// The call's method and parameters, for saved configuration.
    pub config: (&'static str, Value),
}

#[derive(Default)]
struct VirtualBdevs {
    /// Requested bdevs, in order of creation.
    list: RefCell<Vec<Rc<VirtualBdevSpec>>>,
    /// Claims on the base bdevs, by the name of the virtual bdev.
    claims: RefCell<HashMap<String, Desc>>,
    watching: Cell<bool>,
}

/// Creates a virtual bdev, either now or as soon as its base appears.
///
/// # Errors
/// Returns EEXIST if the name is in use, EPERM if the base is claimed, or the error from creating the bdev.
pub fn create(app: &App, over: VirtualBdevSpec) -> Result<(), RpcError> {
    let overs = app.module(VirtualBdevs::default);
    let taken = overs.list.borrow().iter().any(|o| o.name == over.name) || app.registry().find(&over.name).is_some();
    if taken {
        return Err(RpcError::errno(libc::EEXIST));
    }
    watch(app, &overs);
    let over = Rc::new(over);
    match app.registry().find(&over.base) {
        Some(base) => instantiate(app, &overs, &over, &base)?,
        None => {
            tracing::info!(bdev = over.name, base = over.base, "bdev creation deferred until its base bdev appears")
        }
    }
    overs.list.borrow_mut().push(over);
    Ok(())
}

/// Removes a virtual bdev and its configuration.
///
/// # Errors
/// Returns ENODEV if the module has no bdev with that name.
pub async fn delete(app: &App, module: &'static str, name: &str) -> Result<(), RpcError> {
    let overs = app.module(VirtualBdevs::default);
    let at = overs.list.borrow().iter().position(|o| o.module == module && o.name == name);
    let Some(at) = at else { return Err(RpcError::errno(libc::ENODEV)) };
    let over = overs.list.borrow_mut().remove(at);
    if overs.claims.borrow().contains_key(&over.name) {
        app.registry().unregister(app.core(), &over.name).await?;
        let claim = overs.claims.borrow_mut().remove(&over.name);
        drop(claim);
    }
    Ok(())
}

/// Returns the RPC calls that recreate a module's bdevs.
#[must_use]
pub fn saved(app: &App, module: &'static str) -> Vec<(String, Value)> {
    let overs = app.module(VirtualBdevs::default);
    let list = overs.list.borrow();
    list.iter().filter(|o| o.module == module).map(|o| (o.config.0.to_owned(), o.config.1.clone())).collect()
}

fn instantiate(
    app: &App,
    overs: &Rc<VirtualBdevs>,
    over: &Rc<VirtualBdevSpec>,
    base: &Arc<Entry>,
) -> Result<(), BdevError> {
    let on_app = app.clone();
    let name = over.name.clone();
    let listener = move |event| match event {
        BdevEvent::Removing => on_app.core().spawn(on_base_removed(on_app.clone(), name.clone())),
        BdevEvent::Resized => on_app.registry().resized(&name),
    };
    let claim = app.registry().open(&base.bdev.info().name, Access::Exclusive(over.module), listener)?;
    let device = (over.make)(base)?;
    // Record the claim before registering, so that watchers of the new bdev find its base claimed.
    overs.claims.borrow_mut().insert(over.name.clone(), claim);
    if let Err(error) = app.registry().register(device, Vec::new(), over.module) {
        let claim = overs.claims.borrow_mut().remove(&over.name);
        drop(claim);
        return Err(error);
    }
    Ok(())
}

async fn on_base_removed(app: App, name: String) {
    if let Err(error) = app.registry().unregister(app.core(), &name).await {
        tracing::warn!(bdev = name, %error, "cannot remove the bdev after its base bdev was removed");
    }
    let claim = app.module(VirtualBdevs::default).claims.borrow_mut().remove(&name);
    drop(claim);
}

fn watch(app: &App, overs: &Rc<VirtualBdevs>) {
    if overs.watching.replace(true) {
        return;
    }
    let on_app = app.clone();
    let overs = Rc::clone(overs);
    app.registry().watch(move |entry| {
        let waits = |o: &&Rc<VirtualBdevSpec>| entry.is_called(&o.base) && !overs.claims.borrow().contains_key(&o.name);
        let found = overs.list.borrow().iter().find(waits).cloned();
        let Some(over) = found else { return };
        if let Err(error) = instantiate(&on_app, &overs, &over, entry) {
            tracing::error!(bdev = over.name, %error, "cannot create the bdev on its base bdev");
        }
    });
}
