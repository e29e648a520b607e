//! Holds tool calls inside the fixture server, so that a test decides the order of events without a timer.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::watch;

use super::mcp;

const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(30);

/// A call of any tool with [`Gate::arguments`] waits until the gate is opened or dropped.
///
/// The server connects to the gate for each call, and runs the tool when that connection closes.
#[derive(Debug)]
pub struct Gate {
    address: SocketAddr,
    is_open: watch::Sender<bool>,
    arrivals: watch::Receiver<usize>,
}

impl Gate {
    pub async fn closed() -> Gate {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("loopback has a free port");
        let address = listener.local_addr().expect("the listener is bound");
        let (is_open, opened) = watch::channel(false);
        let (counter, arrivals) = watch::channel(0);
        tokio::spawn(async move {
            while let Ok((call, _)) = listener.accept().await {
                counter.send_modify(|count| *count += 1);
                let mut opened = opened.clone();
                tokio::spawn(async move {
                    let _ = opened.wait_for(|is_open| *is_open).await;
                    drop(call);
                });
            }
        });
        Gate { address, is_open, arrivals }
    }

    pub fn arguments(&self) -> Value {
        json!({"gate": self.address})
    }

    /// A call that waits at this gate and changes nothing. Its tool is not marked as safe to repeat.
    pub fn call(&self, id: impl Into<Value>) -> Value {
        mcp::call(id, "slow", json!({"gate": self.address, "ms": 0}))
    }

    /// Panics unless `reply` is the result of [`Gate::call`] with this id.
    #[track_caller]
    pub fn assert_result(reply: &Value, id: impl Into<Value>) {
        mcp::assert_result(reply, id, "slept 0 ms");
    }

    /// Waits until `count` calls have reached the server.
    pub async fn wait_for_calls(&self, count: usize) {
        let mut arrivals = self.arrivals.clone();
        let waiting = tokio::time::timeout(ARRIVAL_TIMEOUT, arrivals.wait_for(|arrived| *arrived >= count));
        let have_arrived = matches!(waiting.await, Ok(Ok(_)));
        assert!(have_arrived, "{} of {count} calls reached the server", *self.arrivals.borrow());
    }

    /// Returns how many calls have reached the server.
    pub fn arrivals(&self) -> usize {
        *self.arrivals.borrow()
    }

    /// Releases the waiting calls and all later ones.
    pub fn open(&self) {
        self.is_open.send_replace(true);
    }
}
