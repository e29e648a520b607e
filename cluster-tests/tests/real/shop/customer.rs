//! A customer, who keeps adding items to a cart through a real SDK's client.

use std::cell::RefCell;
use std::fmt;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use cluster_tests::real::process::{Process, Ready};
use cluster_tests::real::{places, prepared, wait_for};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::task::JoinHandle;

use super::cart::{Cart, Finding};
use super::month::DEADLINE;
use super::report::Tally;

/// Each step of the operator meets several calls of each customer, and 25 customers make only 35 calls a second.
const PAUSE_BETWEEN_CALLS: Duration = Duration::from_millis(700);

const READY: &str = "customers ready ";

/// The latest official SDKs. By default, the TypeScript client opens a session, and the Python client does not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Sdk {
    Python,
    TypeScript,
}

impl Sdk {
    pub(super) const ALL: [Sdk; 2] = [Sdk::Python, Sdk::TypeScript];
}

/// The process that runs the clients of one SDK.
pub(super) struct Driver {
    pub(super) sdk: Sdk,
    address: SocketAddr,
    _process: Process,
}

impl Driver {
    pub(super) async fn start(sdk: Sdk, url: &str) -> Driver {
        let (interpreter, script) = match sdk {
            Sdk::Python => (
                prepared::python("python-v2").unwrap(),
                places::client_sources().join("python-v2/customers.py"),
            ),
            Sdk::TypeScript => {
                ("node".into(), prepared::npm("typescript").unwrap().dir.join("customers.mjs"))
            }
        };
        let mut command = Command::new(interpreter);
        command.arg(script).arg(url);

        let dir = places::scratch("customers").unwrap();
        let (process, line) =
            Process::spawn("customers", command, &dir, Ready::Stdout(READY), DEADLINE).await.unwrap();
        Driver { sdk, address: line[READY.len()..].parse().unwrap(), _process: process }
    }
}

/// Identifies a customer, and serves as their bearer token.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Name {
    pub(super) sdk: Sdk,
    pub(super) number: usize,
}

impl fmt::Debug for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}-{}", self.sdk, self.number)
    }
}

pub(super) struct Customer {
    pub(super) name: Name,
    state: Rc<RefCell<State>>,
    shopping: JoinHandle<()>,
}

#[derive(Debug, Default)]
struct State {
    cart: Cart,
    receipts: usize,
    last_failure: Option<String>,
    is_pausing: bool,
    is_leaving: bool,
}

impl Customer {
    pub(super) fn arrive(driver: &Driver, number: usize, tally: Rc<RefCell<Tally>>) -> Customer {
        let name = Name { sdk: driver.sdk, number };
        let state = Rc::<RefCell<State>>::default();
        let shopping = tokio::task::spawn_local(shop(driver.address, name, state.clone(), tally));
        Customer { name, state, shopping }
    }

    /// Returns the URL of the replica that has the cart.
    pub(super) fn replica(&self) -> Option<String> {
        self.state.borrow().cart.receipt.as_ref().map(|receipt| receipt.replica.clone())
    }

    /// A pausing customer makes no calls, but keeps the client open.
    pub(super) fn set_pausing(&self, is_pausing: bool) {
        self.state.borrow_mut().is_pausing = is_pausing;
    }

    /// Waits for the receipt of a call that has not been sent yet.
    pub(super) async fn wait_until_served(&self) {
        // The next receipt may be that of a running call.
        let wanted = self.state.borrow().receipts + 2;
        self.wait_for_receipts(wanted).await;
    }

    pub(super) async fn wait_for_cart(&self) {
        self.wait_for_receipts(1).await;
    }

    async fn wait_for_receipts(&self, wanted: usize) {
        wait_for(&format!("{:?} is served", self.name), DEADLINE, async || {
            assert!(!self.shopping.is_finished(), "{:?} has stopped shopping", self.name);
            let state = self.state.borrow();
            anyhow::ensure!(state.receipts >= wanted, "the last failure is {:?}", state.last_failure);
            Ok(())
        })
        .await;
    }

    /// Looks at the cart a last time, and closes the client.
    pub(super) async fn leave(self) {
        self.wait_until_served().await;
        self.state.borrow_mut().is_leaving = true;
        self.shopping.await.unwrap();
    }
}

async fn shop(driver: SocketAddr, name: Name, state: Rc<RefCell<State>>, tally: Rc<RefCell<Tally>>) {
    let (reader, mut writer) = TcpStream::connect(driver).await.unwrap().into_split();
    let mut outcomes = BufReader::new(reader).lines();
    writer.write_all(format!("{name:?}\n").as_bytes()).await.unwrap();

    let mut item = 0;
    while !state.borrow().is_leaving {
        if !state.borrow().is_pausing {
            item += 1;
            writer.write_all(format!("{item}\n").as_bytes()).await.unwrap();
            let line = outcomes.next_line().await.unwrap().expect("the driver is running");

            let finding = state.borrow_mut().judge(name, &line);
            tally.borrow_mut().record(name, finding);
        }
        tokio::time::sleep(PAUSE_BETWEEN_CALLS).await;
    }
}

impl State {
    fn judge(&mut self, name: Name, outcome: &str) -> Finding {
        let finding = self.cart.judge(serde_json::from_str(outcome).expect(outcome));
        match finding {
            Finding::Told | Finding::Failed(_) => self.last_failure = Some(outcome.to_owned()),
            Finding::Kept | Finding::LostAndTold | Finding::LostSilently | Finding::ToldNeedlessly => {
                self.receipts += 1;
            }
        }
        if let Some(receipt) = &self.cart.receipt {
            assert_eq!(receipt.has_session, name.sdk == Sdk::TypeScript, "whether {name:?} has a session");
        }
        finding
    }
}
