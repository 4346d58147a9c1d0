//! A server with a stolen certificate. It records the requests of joining nodes and forwards them
//! to the real cluster.

use crate::{
    daemon::{Daemon, address},
    intruder::Intruder,
};
use disco_pki::{KeyFiles, TlsTrust};
use proto::{
    Listener, Routes, ServerLimits, Spawner,
    v1::{self, join_server::Join},
};
use std::{
    sync::{Arc, Mutex},
    thread::JoinHandle,
};
use tonic::{Request, Response, Status};

pub struct Impostor {
    pub address: String,
    heard: Arc<Mutex<Vec<v1::JoinRequest>>>,
    stop: async_channel::Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl Impostor {
    /// Starts a server that shows the certificate of `victim`. It forwards requests to `target` and
    /// returns the answers.
    pub fn posing_as(victim: &Daemon, target: &Daemon) -> Impostor {
        let files = KeyFiles::new(&victim.data());
        let (certificate, ca) = files.certificates().expect("the node has joined");
        let trust = TlsTrust::new();
        trust
            .install(&certificate, &files.key().expect("the node has joined"), &ca)
            .expect("the key belongs to the certificate");
        let address = address();
        let heard = Arc::<Mutex<Vec<v1::JoinRequest>>>::default();
        let (stop, stopped) = async_channel::bounded(1);
        let executor = Arc::new(smol::Executor::new());
        let spawner = Spawner(executor.clone());
        let service = Between {
            target: target.address.clone(),
            heard: heard.clone(),
            spawner: spawner.clone(),
        };
        let limits = ServerLimits::default();
        let listener = Listener::tcp(
            address.parse().expect("the address has the form host:port"),
            trust.server_tls(),
        )
        .expect("the address is free");
        let routes = Routes::new(&limits).join(Arc::new(service));
        let thread = std::thread::spawn(move || {
            smol::block_on(executor.run(async {
                let serving = executor.spawn(proto::serve(spawner, listener, routes, limits));
                let _ = stopped.recv().await;
                drop(serving);
            }));
        });
        Impostor { address, heard, stop, thread: Some(thread) }
    }

    pub fn heard(&self) -> Vec<v1::JoinRequest> {
        self.heard.lock().expect("no code that holds this lock can panic").clone()
    }
}

impl Drop for Impostor {
    fn drop(&mut self) {
        self.stop.close();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

struct Between {
    target: String,
    heard: Arc<Mutex<Vec<v1::JoinRequest>>>,
    spawner: Spawner,
}

#[tonic::async_trait]
impl Join for Between {
    async fn join(
        &self,
        request: Request<v1::JoinRequest>,
    ) -> Result<Response<v1::JoinReply>, Status> {
        let request = request.into_inner();
        self.heard.lock().expect("no code that holds this lock can panic").push(request.clone());
        Intruder::stranger().channel(&self.spawner, &self.target).join_client().join(request).await
    }
}
