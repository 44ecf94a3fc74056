//! Logins and tokens end with the rights behind them, and the history survives bounces and large changes.

use super::*;

const LIST: &str = "/manage/lists/punting";

impl World {
    async fn is_signed_in(&self, cookie: &str) -> bool {
        self.get(cookie, "/manage").await.status == StatusCode::OK
    }

    async fn with_token(&self, method: Method, file: &str, token: &str) -> StatusCode {
        let request = Request::builder().method(method).uri(format!("{LIST}/{file}"));
        let request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        self.ask(request.body(Body::from("carl@x.example\nnew@x.example\n")).unwrap()).await.status
    }
}

#[tokio::test]
async fn login_ends_with_its_password_and_with_signing_out() {
    let world = World::new();
    for entry in ["anna $6$other\n", "anna !\n", ""] {
        world.memory.set("users/passwd", "anna $6$first\n");
        let anna = world.sign_in("anna").await;
        assert!(world.is_signed_in(&anna).await);
        world.memory.set("users/passwd", entry);
        assert!(!world.is_signed_in(&anna).await, "{entry}");
    }
    let (here, there) = (world.sign_in("anna").await, world.sign_in("anna").await);
    let key = world.get(&here, LIST).await.field("key");
    world.post(&here, "/manage/sign-out", &[("key", &key)]).await;
    assert!(!world.is_signed_in(&here).await && world.is_signed_in(&there).await);
}

#[tokio::test]
async fn token_reaches_only_members_and_ends_with_its_creator() {
    let world = World::new();
    let (anna, path) = (world.sign_in("anna").await, format!("{LIST}/scripts"));
    let key = world.get(&anna, &path).await.field("key");
    let page = world.post(&anna, &path, &[("key", &key), ("name", "sync (ben, daily)")]).await.text;
    let token = &page[page.find("ppsw_").unwrap()..][..37];
    assert_eq!(world.with_token(Method::PUT, "members.txt", token).await, StatusCode::OK);
    for (method, file) in [(Method::PUT, "managers.txt"), (Method::GET, "moderators.csv")] {
        assert_eq!(world.with_token(method, file, token).await, StatusCode::UNAUTHORIZED);
    }
    world.memory.set("lists/punting/managers", "ben@u.example\n");
    assert_eq!(world.with_token(Method::GET, "members.txt", token).await, StatusCode::UNAUTHORIZED);
}

#[tokio::test]
async fn bounce_scores_stay_out_of_the_history_and_expire() {
    let world = World::new();
    world.memory.set("lists/punting/bounces", "old@x.example: 2 100\n");
    count_bounces(&world.site, "punting", &["carl@x.example".to_owned()]).await.unwrap();
    remove_expired(&world.site).await;
    assert_eq!(world.memory.text("lists/punting/bounces"), "carl@x.example: 1 20833\n");
    assert_eq!(world.memory.text("lists/punting/history"), "");
}

#[tokio::test]
async fn own_mail_address_works_as_a_user_name() {
    let world = World::new();
    for (user, works) in [("Anna@U.example", true), ("anna@x.example", false)] {
        let answer =
            world.post("", "/manage/sign-in", &[("user", user), ("password", "anna")]).await;
        assert_eq!(world.get(&answer.cookie, LIST).await.status == StatusCode::OK, works, "{user}");
    }
}
