//! The official SDKs resume a call by themselves when a proxy cuts its connection.

use std::net::SocketAddr;
use std::time::Duration;

use cluster_tests::real::{Cost, Gate, Plan};
use futures_util::future::join_all;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::server::{EVENTS, JSON, STATELESS};
use crate::logins::User;
use crate::slow_responses::{SDKS, sdk_command};

const CALL_TIME: Duration = Duration::from_secs(10);

/// Relays connections to `target` until it is dropped, which cuts them.
async fn relay(listener: &TcpListener, target: SocketAddr) {
    let mut connections = JoinSet::new();
    while let Ok((mut client, _)) = listener.accept().await {
        connections.spawn(async move {
            copy_bidirectional(&mut client, &mut TcpStream::connect(target).await?).await
        });
    }
}

#[tokio::test]
#[ignore = "needs Node.js and Python"]
async fn all_sdks_get_a_result_across_a_cut_connection() {
    let _cpu = Cost::Core.reserve().await;
    let cluster = super::start(Plan::nodes(3)).await;
    let check = async |sdk: &str, path: &str| {
        let gate = Gate::closed().await;
        let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}{path}", proxy.local_addr().unwrap());
        let mut user = User::start(sdk_command(sdk, "once"), &[url, gate.arguments().to_string()]);

        let first_half = async {
            gate.wait_for_calls(1).await;
            sleep(CALL_TIME / 2).await;
        };
        tokio::select! {
            () = first_half => {}
            () = relay(&proxy, cluster.listen("a")) => unreachable!("the proxy has failed"),
        }
        let second_half = async {
            sleep(CALL_TIME / 2).await;
            gate.open();
            user.read_line().await
        };
        tokio::select! {
            result = second_half => assert_eq!(result, ["x"], "{sdk} at {path}"),
            () = relay(&proxy, cluster.listen("b")) => unreachable!("the proxy has failed"),
        }
        assert_eq!(gate.arrivals(), 1);
    };
    for path in [JSON, EVENTS, STATELESS] {
        join_all(SDKS.map(|sdk| check(sdk, path))).await;
    }
}
