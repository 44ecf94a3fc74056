//! The queue commands of `ppswctl` while the queue and the cluster change, and on much mail.

use std::thread;

use super::office::Office;

#[test]
fn retry_succeeds_although_messages_leave_while_it_runs() {
    let office = Office::start(1);
    thread::scope(|scope| {
        let load = scope.spawn(|| office.submit(1, "ben", "example.org", 600));
        while !load.is_finished() {
            office.ctl("queue retry --all");
        }
    });
    let (code, said) = office.cluster.ctl(&["queue", "retry", "1vN3kq-000001-02"]);
    assert!(code == 1 && said.contains("not in the queue"), "{said}");
}

#[test]
fn long_listing_has_each_message_once_and_the_oldest_first() {
    let office = Office::start(1);
    office.ctl("suspend example.org --reason test");
    office.submit(1, "ben", "example.org", 5_060);
    let listing = office.cluster.ctl_json(&["queue", "list"]);
    let ids = Vec::from_iter(listing.as_array().unwrap().iter().map(|it| it["id"].as_str()));
    assert!(ids.len() == 5_060 && ids.is_sorted_by(|one, next| one < next), "{}", ids.len());
}
