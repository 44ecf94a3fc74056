//! Tests groups whose voters are on different continents.

use super::*;

const ROUND_TRIP: Duration = Duration::from_millis(330);

/// Three voters that are far apart. Node 1 leads.
async fn far_apart() -> Cluster {
    let cluster = Cluster::of_three().await;
    cluster.lead(1).await;
    cluster.net.set_round_trip(ROUND_TRIP);
    let is_measured = |node| cluster.group(1).round_trip(node) > ROUND_TRIP.mul_f64(0.9);
    until("the leader knows the distance", || is_measured(2) && is_measured(3)).await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_is_renewed_before_it_ends() {
    let mut cluster = far_apart().await;
    cluster.stop(3).await;
    // With one heartbeat at a time, the lease would lapse for 60 of every 330 ms. A busy machine may
    // cause a gap too, so one period without any is enough.
    let mut held_since = tokio::time::Instant::now();
    until("the lease lasts for two seconds", || {
        if !cluster.group(1).has_lease() {
            held_since = tokio::time::Instant::now();
        }
        held_since.elapsed() > 2 * SECOND
    })
    .await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_that_is_too_far_away_for_a_lease_has_no_majority() {
    let mut cluster = Cluster::of_three().await;
    cluster.lead(1).await;
    cluster.net.set_round_trip(Duration::from_millis(700));
    let group = cluster.group(1);
    until("it gives up", || !group.expects_lease() && !group.is_led()).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transfer_reaches_its_successor() {
    let mut cluster = far_apart().await;
    let term = cluster.group(1).status().term;
    cluster.lead(2).await;
    assert_eq!(cluster.group(2).status().term, term + 1);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn entry_that_needs_many_round_trips_is_committed() {
    let mut cluster = far_apart().await;
    // About what TCP achieves if 1 % of the packets are lost. The entry then takes over four seconds.
    cluster.net.state.send_modify(|state| state.window = Some(9 * 1024));
    let entry = Bytes::from(vec![b'x'; limits::CHUNK_BYTES_MAX]);
    cluster.net.dialled.lock().unwrap().clear();
    cluster.group(1).propose(entry, patient(15 * SECOND)).await.unwrap();
    let dialled = cluster.net.dialled.lock().unwrap().get(&(1, 2, true)).copied();
    assert!(dialled <= Some(1), "the stream was given up: {dialled:?}");
    cluster.stop_all().await;
}
