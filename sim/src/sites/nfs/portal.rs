//! The two servers, and the way of a call to whichever of them leads.

use crate::sites::machine::Machine;
use crate::sites::{below, connect, pause};
use cairn_client::ClientConfig;
use cairn_env_real::runtime::{sleep, spawn, timeout};
use cairn_nfs::client::{Compound, Reply, Transport, op, status};
use cairn_nfs::{Link, PORT_DEFAULT, Server};
use cairn_service::Handle;
use cairn_types::Duration;
use cairn_vfs::client::ClientBackend;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::sync::{mpsc, oneshot};

/// After this, a call is repeated.
const REPLY_WAIT_MAX: Duration = Duration::from_secs(3);

/// The process of the client, the record, and where the reply goes.
type Request = (usize, Vec<u8>, oneshot::Sender<Vec<u8>>);

/// See the module. Calls to a frozen server wait in its queue, and run when it thaws.
#[derive(Default)]
pub(super) struct Portal {
    queues: [RefCell<Option<mpsc::UnboundedSender<Request>>>; 2],
    /// The server that has the address: the last one that was seen to lead.
    pub leader: Cell<usize>,
    pub lost_replies_percent: Cell<u64>,
}

impl Portal {
    pub async fn serve(self: Rc<Self>, index: usize, machine: Rc<Machine>, config: ClientConfig) {
        let local = connect(&config).await;
        let handle = Handle::attach(&local.client, &local.cluster);
        let backend = Rc::new(ClientBackend::new(local.client).sharing(machine.addrs[0].ip()));
        // A real one would exit, and be restarted.
        let Ok(mut server) = Server::start_named(&handle, backend, PORT_DEFAULT, "portal").await else { return };
        let endpoint = server.endpoint();
        let (sender, mut requests) = mpsc::unbounded_channel();
        self.queues[index].replace(Some(sender));
        spawn(self.attract_address(index, endpoint.connect(([127, 0, 0, 1], 700).into())));
        spawn(async move {
            let mut links = BTreeMap::new();
            while let Some((process, record, reply)) = requests.recv().await {
                let connect = || Rc::new(endpoint.connect(([127, 0, 0, process as u8], 700).into()));
                let link = Rc::clone(links.entry(process).or_insert_with(connect));
                spawn(async move { drop(reply.send(link.call(record).await)) });
            }
        });
        server.run(Vec::new(), Default::default()).await;
    }

    /// Only a server that leads accepts a client.
    async fn attract_address(self: Rc<Self>, index: usize, link: Link) {
        let probe = Compound::new(1, 0, 1).op(op::EXCHANGE_ID, &[&0u64, &"probe", &[0u32; 3]]).call.0;
        loop {
            sleep(Duration::from_secs(1)).await;
            if self.leader.get() != index
                && Reply::compound(link.call(probe.clone()).await).is_ok_and(|it| it.status == 0)
            {
                tracing::info!("takes the address");
                self.leader.set(index);
            }
        }
    }
}

/// As a hard mount does, it repeats a call on its slot until a server carries it out.
pub(super) struct HardMount {
    pub portal: Rc<Portal>,
    pub process: usize,
}

impl HardMount {
    async fn attempt(&self, record: &[u8]) -> Option<Vec<u8>> {
        let (sender, reply) = oneshot::channel();
        self.portal.queues[self.portal.leader.get()]
            .borrow()
            .as_ref()?
            .send((self.process, record.to_vec(), sender))
            .ok()?;
        if below(100) < self.portal.lost_replies_percent.get() {
            return None;
        }
        let record = timeout(REPLY_WAIT_MAX, reply).await.ok()?.ok()?;
        let is_put_off = |mut reply: Reply| reply.status == status::DELAY && reply.op(op::SEQUENCE).is_err();
        (!Reply::compound(record.clone()).is_ok_and(is_put_off)).then_some(record)
    }
}

impl Transport for HardMount {
    async fn call(&self, record: &[u8]) -> Option<Vec<u8>> {
        let mut pause_ms = 1;
        loop {
            pause(pause_ms).await;
            if let Some(reply) = self.attempt(record).await {
                return Some(reply);
            }
            pause_ms = (4 * pause_ms).min(500);
        }
    }
}
