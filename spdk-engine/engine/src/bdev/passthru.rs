//! `passthru` bdev: forwards all I/O to its base. Used to test the layers above virtual bdevs.
//!
//! *Invariants.* Size, block size and capabilities are those of the base, also after the base is resized.

use std::any::Any;
use std::rc::Rc;
use std::sync::Arc;

use engine_rpc::request::Name;
use serde::Deserialize;
use serde_json::{Value, json};
use uuid::Uuid;

use super::over::{self, VirtualBdevSpec};
use super::registry::Entry;
use super::{Bdev, BdevError, BdevInfo, Chan, Channel, CommandId, Io, IoSink, IoStatus, Withdrawal};
use crate::app::App;
use crate::reactor::Core;
use crate::rpc::params::{decode, decode_failed};
use crate::rpc::{Methods, RpcResult, When};

const MODULE: &str = "passthru";
/// UUID namespace for deriving a bdev's UUID from that of its base.
const NAMESPACE: Uuid = Uuid::from_u128(0x7e25_812e_c8c0_4d3f_8599_16d7_9055_5b85);

/// Registers this module's RPC methods.
pub fn register(m: &mut Methods) {
    m.add("bdev_passthru_create", When::Runtime, |app, p| async move { create(&app, p) });
    m.add("bdev_passthru_delete", When::Runtime, |app, p| async move {
        let request: Name = decode(p, decode_failed)?;
        over::delete(&app, MODULE, &request.name).await?;
        Ok(json!(true))
    });
    m.add_config("bdev", |app| over::saved(app, MODULE));
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Create {
    name: String,
    base_bdev_name: String,
    uuid: Option<Uuid>,
}

fn create(app: &App, params: Option<Value>) -> RpcResult {
    let request: Create = decode(params, decode_failed)?;
    let name = request.name.clone();
    let uuid = request.uuid.filter(|uuid| !uuid.is_nil());
    let make = move |base: &Arc<Entry>| {
        let derived = || Uuid::new_v5(&NAMESPACE, base.bdev.info().uuid.as_bytes());
        let device = Passthru { name: name.clone(), uuid: uuid.unwrap_or_else(derived), base: Arc::clone(base) };
        Ok(Arc::new(device) as Arc<dyn Bdev>)
    };
    let mut params = json!({ "base_bdev_name": request.base_bdev_name, "name": request.name });
    if let Some(uuid) = uuid {
        params["uuid"] = json!(uuid.to_string());
    }
    over::create(
        app,
        VirtualBdevSpec {
            name: request.name.clone(),
            base: request.base_bdev_name,
            module: MODULE,
            make: Rc::new(make),
            config: ("bdev_passthru_create", params),
        },
    )?;
    Ok(json!(request.name))
}

#[derive(Debug)]
struct Passthru {
    name: String,
    uuid: Uuid,
    base: Arc<Entry>,
}

impl Bdev for Passthru {
    fn info(&self) -> BdevInfo {
        BdevInfo { name: self.name.clone(), uuid: self.uuid, product_name: MODULE, ..self.base.bdev.info() }
    }
    fn num_blocks(&self) -> u64 {
        self.base.bdev.num_blocks()
    }
    fn open(&self, core: &Core) -> Result<Rc<dyn Channel>, BdevError> {
        let inner = Inner { base: self.base.open(core)?, running: std::cell::RefCell::default() };
        Ok(Rc::new(PassthruChannel(Rc::new(inner))))
    }
    fn exclude_earlier_writers(&self) -> Result<(), BdevError> {
        self.base.bdev.exclude_earlier_writers()
    }
    fn holds_guest_data(&self) -> bool {
        self.base.bdev.holds_guest_data()
    }
    fn has_other_paths(&self) -> bool {
        self.base.bdev.has_other_paths()
    }
    fn is_loading(&self) -> bool {
        self.base.bdev.is_loading()
    }
    fn driver_specific(&self) -> Value {
        json!({ "passthru": { "name": self.name, "base_bdev_name": self.base.bdev.info().name } })
    }
    fn config(&self) -> Option<(&'static str, Value)> {
        // The module saves the configuration, because it also knows the bdevs whose base is missing.
        None
    }
    fn as_any(&self) -> &dyn Any {
        self
    }
}

struct PassthruChannel(Rc<Inner>);

struct Inner {
    base: Chan,
    running: std::cell::RefCell<slab::Slab<Io>>,
}

impl Channel for PassthruChannel {
    fn submit(&self, core: &Core, io: Io) {
        let op = io.op;
        let lba = io.lba;
        let blocks = io.blocks;
        let bufs = io.bufs.clone();
        let tag = self.0.running.borrow_mut().insert(io) as u64;
        self.0.base.submit(core, Io::new(op, lba, blocks, bufs, Rc::clone(&self.0) as Rc<dyn IoSink>, tag));
    }

    fn close(&self, core: &Core) {
        self.0.base.close(core);
    }

    fn withdraw(&self, core: &Core, which: Withdrawal) -> bool {
        self.0.base.withdraw(core, which)
    }
}

impl IoSink for Inner {
    fn io_done(self: Rc<Self>, core: &Core, tag: u64, status: IoStatus) {
        let io = self.running.borrow_mut().try_remove(tag as usize);
        if let Some(io) = io {
            core.complete(io, status);
        }
    }

    fn command(&self, tag: u64) -> Option<CommandId> {
        self.running.borrow().get(tag as usize)?.command()
    }
}
