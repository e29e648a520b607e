//! Three instances of HAProxy that share their stick tables, and the steps of their operator.
//!
//! The operator makes each change at the runtime API, which unlike a reload keeps all connections at one process, and
//! writes it to the file for the next start.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::SocketAddr;

use anyhow::ensure;
use cluster_tests::real::haproxy::Haproxy;
use cluster_tests::real::{ports, wait_for};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::month::{DEADLINE, Gateway, IDLE_TIMEOUT, NODES};
use super::replica::Replica;

const TABLES: [&str; 2] = ["sessions", "credentials"];

/// The flags of `show peers` that say that an instance needs nothing more from its predecessor and its peers.
const RESYNC_FINISHED: u32 = 0b11;

pub(super) struct Haproxies {
    running: BTreeMap<String, Instance>,
    peers: BTreeMap<String, SocketAddr>,
    /// The file's servers, by number. HAProxy drops the users of a server that leaves the file, so the operator keeps
    /// such a server there, with the weight 0.
    servers: BTreeMap<u8, Server>,
}

struct Instance {
    haproxy: Haproxy,
    listen: SocketAddr,
    api: SocketAddr,
}

struct Server {
    address: SocketAddr,
    weight: u32,
}

impl Gateway for Haproxies {
    async fn start(replicas: &[Replica]) -> Haproxies {
        let peers = NODES.map(|name| (name.to_owned(), ports::free_address().unwrap())).into();
        let servers = replicas.iter().map(|replica| (replica.number, Server::of(replica))).collect();
        let mut haproxies = Haproxies { running: BTreeMap::new(), peers, servers };
        for name in NODES {
            haproxies.launch(name).await;
        }
        for instance in haproxies.running.values() {
            instance.wait_for_tables().await;
        }
        haproxies
    }

    fn addresses(&self) -> Vec<SocketAddr> {
        self.running.values().map(|instance| instance.listen).collect()
    }

    async fn configure(&mut self, replicas: &[Replica]) {
        for replica in replicas {
            let (number, server) = (replica.number, Server::of(replica));
            if !self.servers.contains_key(&number) {
                self.run(&format!("add server shop/{}", server.line(number)), "New server registered.").await;
                self.run(&format!("enable health shop/s{number}"), "").await;
                self.run(&format!("enable server shop/s{number}"), "").await;
            }
            self.servers.insert(number, server);
        }

        for (number, server) in &mut self.servers {
            if replicas.iter().all(|replica| replica.number != *number) {
                server.weight = 0;
            }
        }
        for (number, server) in &self.servers {
            self.run(&format!("set server shop/s{number} weight {}", server.weight), "").await;
        }
    }

    async fn retire(&self, replica: &Replica) {
        self.run(&format!("set server shop/s{} state drain", replica.number), "").await;
    }

    /// A customer between two calls may have no connection, so only the stick tables show who is left.
    async fn wait_until_unused(&self, replica: &Replica) {
        let field = format!("server_key=s{}", replica.number);
        wait_for(&format!("no stick table has {field}"), DEADLINE, async || {
            for instance in self.running.values() {
                for table in TABLES {
                    let entries = instance.run(&format!("show table {table}")).await?;
                    ensure!(entries.starts_with("# table"), "{entries}");
                    ensure!(entries.split_whitespace().all(|word| word != field), "{entries}");
                }
            }
            Ok(())
        })
        .await;
    }

    async fn stop_node(&mut self, name: &str) {
        let mut process = self.running.remove(name).unwrap().haproxy.process;
        process.signal(libc::SIGUSR1).unwrap(); // the soft stop
        process.wait(DEADLINE).await.unwrap();
    }

    async fn kill_node(&mut self, name: &str) {
        self.running.remove(name).unwrap().haproxy.process.kill().await.unwrap();
    }

    /// An instance listens before it has the tables, so the operator keeps clients away from it until then.
    async fn start_node(&mut self, name: &str) {
        self.launch(name).await;
        self.running[name].wait_for_tables().await;
    }

    /// Nothing in these stick tables depends on a secret.
    async fn introduce_new_secret(&mut self) {}

    async fn remove_former_secret(&mut self) {}
}

impl Haproxies {
    async fn launch(&mut self, name: &str) {
        let listen = ports::free_address().unwrap();
        let api = ports::free_address().unwrap();
        let haproxy = Haproxy::start(&self.config(name, listen, api), listen.port()).await.unwrap();
        self.running.insert(name.to_owned(), Instance { haproxy, listen, api });
    }

    /// Hashing the credential makes all instances choose alike for a new customer, even before they share the entry.
    fn config(&self, name: &str, listen: SocketAddr, api: SocketAddr) -> String {
        let expire = IDLE_TIMEOUT.as_secs();
        let mut config = format!(
            "global
    localpeer {name}
    stats socket ipv4@{api} level admin
    hard-stop-after 3s
defaults
    mode http
    timeout connect 5s
    timeout client 1h
    timeout server 1h
    retries 3
    option redispatch 1
peers gateways
"
        );
        for (peer, address) in &self.peers {
            writeln!(config, "    peer {peer} {address}").unwrap();
        }
        for table in TABLES {
            writeln!(config, "backend {table}").unwrap();
            writeln!(config, "    stick-table type string len 64 size 10k expire {expire}s peers gateways")
                .unwrap();
        }
        config += &format!(
            "listen shop
    bind {listen}
    balance hdr(Authorization)
    hash-type consistent sdbm avalanche
    stick on req.hdr(Mcp-Session-Id) table sessions
    stick store-response res.hdr(Mcp-Session-Id) table sessions
    stick on req.hdr(Authorization) table credentials
"
        );
        for (number, server) in &self.servers {
            writeln!(config, "    server {}", server.line(*number)).unwrap();
        }
        config
    }

    /// Runs a command of the runtime API at each instance.
    async fn run(&self, command: &str, expected: &str) {
        for instance in self.running.values() {
            assert_eq!(instance.run(command).await.unwrap().trim(), expected, "{command}");
        }
    }
}

impl Instance {
    async fn run(&self, command: &str) -> anyhow::Result<String> {
        let mut api = TcpStream::connect(self.api).await?;
        api.write_all(format!("{command}\n").as_bytes()).await?;
        let mut answer = String::new();
        api.read_to_string(&mut answer).await?;
        Ok(answer)
    }

    async fn wait_for_tables(&self) {
        wait_for("the instance has its peers' tables", DEADLINE, async || {
            let peers = self.run("show peers").await?;
            let flags = peers.split_whitespace().find_map(|word| word.strip_prefix("flags=0x"));
            let flags = u32::from_str_radix(flags.unwrap_or_default(), 16)?;
            ensure!(flags & RESYNC_FINISHED == RESYNC_FINISHED, "{peers}");
            Ok(())
        })
        .await;
    }
}

impl Server {
    fn of(replica: &Replica) -> Server {
        Server { address: replica.server.address().unwrap(), weight: replica.weight }
    }

    /// Returns what follows the word `server`, in the file and in a command.
    fn line(&self, number: u8) -> String {
        format!("s{number} {} id {number} weight {} check", self.address, self.weight)
    }
}
