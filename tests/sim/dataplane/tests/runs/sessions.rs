//! A lane performs an I/O only in the session in which the mirror has submitted it (ADR 108). Random faults hardly ever reconnect a
//! replica while an I/O is between two reactors, so this test arranges that.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::{Arc, Mutex};

use engine_app::testing::{World, uuid};
use engine_bdev::injected::Bug;
use engine_bdev::{Bdev, BdevError, BdevInfo, Bufs, Channel, Io, IoOp, IoSink, IoStatus, IoTypes};
use engine_reactor::{Core, CoreId};
use nvme_wire::Status;

const HOME: u32 = 1;
const LANE: u32 = 2;

/// A replica with the session of each reactor's queue, and the reactors that have performed I/O.
#[derive(Debug, Default, Clone)]
struct Replica(Arc<Mutex<([Option<u64>; 3], Vec<u32>)>>);

impl Bdev for Replica {
    fn info(&self) -> BdevInfo {
        BdevInfo {
            name: "replica".to_owned(),
            product_name: "Replica",
            uuid: uuid(1),
            block_size: 4096,
            num_blocks: 1,
            physical_block_size: 4096,
            optimal_io_boundary: 0,
            io_types: IoTypes { flush: true, ..IoTypes::READ_WRITE },
            write_cache: true,
        }
    }
    fn num_blocks(&self) -> u64 {
        1
    }
    fn open(&self, core: &Core) -> Result<Rc<dyn Channel>, BdevError> {
        Ok(Rc::new(Queue(self.clone(), core.id().0)))
    }
    fn config(&self) -> Option<(&'static str, serde_json::Value)> {
        None
    }
}

struct Queue(Replica, u32);

impl Channel for Queue {
    fn submit(&self, core: &Core, io: Io) {
        self.0.0.lock().unwrap().1.push(self.1);
        core.complete(io, Status::SUCCESS);
    }
    fn session(&self) -> Option<u64> {
        self.0.0.lock().unwrap().0[self.1 as usize]
    }
}

struct Answer(Cell<Option<IoStatus>>);

impl IoSink for Answer {
    fn io_done(self: Rc<Self>, _: &Core, _: u64, status: IoStatus) {
        self.0.set(Some(status));
    }
}

/// Submits a flush in session 1, which then changes to these sessions. Returns its status, and the reactors that have performed it.
fn flush(home: Option<u64>, lane: Option<u64>) -> (IoStatus, Vec<u32>) {
    let mut world = World::new(2, |_| {});
    let replica = Replica::default();
    let entry = world.app.registry().register(Arc::new(replica.clone()), Vec::new(), "test").unwrap();
    let core = world.core(HOME);
    let chan = entry.open(&core).unwrap().with_lanes(&core, &[CoreId(LANE)]);
    let answer = Rc::new(Answer(Cell::new(None)));
    replica.0.lock().unwrap().0 = [Some(1); 3];
    chan.submit(&core, Io::new(IoOp::Flush, 0, 1, Bufs::new(), answer.clone(), 0).with_lane(Some(CoreId(LANE))));
    replica.0.lock().unwrap().0 = [None, home, lane];
    world.until(|| answer.0.get().is_some());
    chan.close(&core);
    (answer.0.get().unwrap(), replica.0.lock().unwrap().1.clone())
}

#[test]
fn rule_17_no_io_reaches_a_later_session_through_a_lane() {
    assert_eq!(flush(Some(1), Some(1)), (Status::SUCCESS, vec![LANE]));
    assert_eq!(flush(Some(1), None), (Status::SUCCESS, vec![HOME]));
    assert_eq!(flush(None, None), (Status::HOST_PATHING_ERROR, vec![]));
    assert_eq!(flush(Some(2), Some(2)), (Status::HOST_PATHING_ERROR, vec![]));
    Bug::SessionIgnored.plant();
    assert_eq!(flush(Some(2), Some(2)), (Status::SUCCESS, vec![LANE]), "the injected bug has no effect");
}
