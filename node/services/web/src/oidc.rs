//! Signs users in at an OpenID provider, by the authorization code flow with PKCE.
//!
//! 1. [`Provider::begin`] returns the URL at which the user signs in. Meanwhile, the secrets of the
//!    [`AuthRequest`] stay in a cookie, so that any node can complete the sign-in.
//! 2. The provider sends the browser back with a code, which [`Provider::end`] redeems for an ID
//!    token.
//! 3. The user's name comes from the *claims*, which are the token's statements about the user. If
//!    they are not enough, more are fetched from the UserInfo endpoint.
//!
//! Section numbers refer to OpenID Connect Core 1.0.

use std::sync::{Arc, RwLock};

use async_trait::async_trait;
use axum::http::Response;
use base64::{
    Engine as _,
    prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD as BASE64},
};
use ppsw_base::RwLockExt as _;
use serde::Deserialize;
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use url::{
    Url,
    form_urlencoded::{Serializer, byte_serialize},
};
use zeroize::Zeroizing;

use crate::{
    oidc_claims::UserClaim,
    oidc_errors::{SignInError, success_body},
    random::random,
};

/// Cache lifetime of the provider's metadata.
const METADATA_CACHE_MS: u64 = 3_600 * 1_000;

/// Sends requests to the provider, by TLS with a verified certificate.
#[async_trait]
pub trait Web: Send + Sync + 'static {
    /// Fetches a document. `authorization` is the value of that header field.
    ///
    /// # Errors
    /// Returns the reason if the provider has not answered.
    async fn get(
        &self,
        url: &str,
        authorization: Option<&str>,
    ) -> Result<Response<Vec<u8>>, String>;
    /// Sends a form, and returns the answer, whatever its status.
    ///
    /// # Errors
    /// Returns the reason if the provider has not answered.
    async fn send_form(
        &self,
        url: &str,
        form: &str,
        authorization: Option<&str>,
    ) -> Result<Response<Vec<u8>>, String>;
}

/// An OpenID provider and this cluster's client credentials.
pub struct Provider {
    /// URL without a slash at the end.
    pub issuer: String,
    pub client_id: String,
    pub client_secret: Zeroizing<String>,
    /// Says which claim holds the user's name, such as `preferred_username`.
    pub claim: UserClaim,
    pub web: Arc<dyn Web>,
    metadata: RwLock<Option<CachedMetadata>>,
}

struct CachedMetadata {
    metadata: ProviderMetadata,
    expires_ms: u64,
}

/// The metadata of a provider (OpenID Connect Discovery 1.0).
#[derive(Clone, Debug, Deserialize)]
struct ProviderMetadata {
    issuer: String,
    authorization_endpoint: String,
    token_endpoint: String,
    userinfo_endpoint: Option<String>,
    token_endpoint_auth_methods_supported: Option<Vec<String>>,
}

/// The response of the token endpoint.
#[derive(Deserialize)]
struct Tokens {
    id_token: String,
    access_token: Option<String>,
}

/// The ways to send the client secret (OpenID Connect Core 1.0 §9).
#[derive(Clone, Copy, PartialEq, Eq)]
enum ClientAuth {
    /// In the fields of the posted form (`client_secret_post`).
    Post,
    /// In the `Authorization` header field (`client_secret_basic`).
    Basic,
}

impl ProviderMetadata {
    /// Returns the ways in which to try sending the client secret. The provider may allow each
    /// client only one of those that it lists.
    fn client_auths(&self) -> &'static [ClientAuth] {
        let listed = self.token_endpoint_auth_methods_supported.as_deref().unwrap_or_default();
        let has_post = listed.iter().any(|method| method == "client_secret_post");
        let has_basic = listed.iter().any(|method| method == "client_secret_basic");
        // A provider that lists both or neither gives no hint.
        if has_post == has_basic {
            &[ClientAuth::Post, ClientAuth::Basic]
        } else if has_post {
            &[ClientAuth::Post]
        } else {
            &[ClientAuth::Basic]
        }
    }
}

/// One authorization request. Its secrets are kept in a cookie.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AuthRequest {
    /// The provider returns this in the redirect URL. Comparing it with the cookie shows that this
    /// browser began the sign-in, so a link cannot sign a victim in to somebody else's account.
    pub(crate) state: String,
    /// The provider copies this into the ID token, so that the token of another sign-in cannot be
    /// replayed.
    nonce: String,
    /// The PKCE code verifier (RFC 7636). The sign-in URL carries only its hash, and the provider
    /// demands the verifier itself when we redeem the code, so a stolen code is useless.
    verifier: String,
}

impl AuthRequest {
    pub(crate) fn new() -> Self {
        // A verifier has at least 43 characters.
        Self { state: random(), nonce: random(), verifier: random() + &random() }
    }

    pub(crate) fn to_text(&self) -> String {
        format!("{} {} {}", self.state, self.nonce, self.verifier)
    }

    pub(crate) fn from_text(text: &str) -> Option<Self> {
        let mut parts = text.split(' ').map(str::to_owned);
        Some(Self { state: parts.next()?, nonce: parts.next()?, verifier: parts.next()? })
    }
}

impl Provider {
    #[must_use]
    pub fn new(
        issuer: &str,
        client_id: String,
        client_secret: Zeroizing<String>,
        claim: UserClaim,
        web: Arc<dyn Web>,
    ) -> Self {
        let issuer = issuer.trim_end_matches('/').to_owned();
        Self { issuer, client_id, client_secret, claim, web, metadata: RwLock::default() }
    }

    /// Returns the URL at the provider where the user signs in.
    pub(crate) async fn begin(
        &self,
        auth_request: &AuthRequest,
        redirect_uri: &str,
        now_ms: u64,
    ) -> Result<String, SignInError> {
        let metadata = self.discover(now_ms).await?;
        let mut url = Url::parse(&metadata.authorization_endpoint)
            .map_err(|error| format!("the provider's authorization_endpoint: {error}"))?;
        url.query_pairs_mut()
            .append_pair("response_type", "code")
            .append_pair("scope", "openid profile email")
            .append_pair("client_id", &self.client_id)
            .append_pair("redirect_uri", redirect_uri)
            .append_pair("state", &auth_request.state)
            .append_pair("nonce", &auth_request.nonce)
            .append_pair("code_challenge", &BASE64.encode(Sha256::digest(&auth_request.verifier)))
            .append_pair("code_challenge_method", "S256");
        Ok(url.into())
    }

    /// Exchanges the authorization code for the user's name.
    pub(crate) async fn end(
        &self,
        auth_request: &AuthRequest,
        code: &str,
        redirect_uri: &str,
        now_ms: u64,
    ) -> Result<String, SignInError> {
        let metadata = self.discover(now_ms).await?;
        let tokens = self.redeem_code(&metadata, auth_request, code, redirect_uri).await?;
        let claims =
            self.validate_id_token(&metadata, &tokens.id_token, &auth_request.nonce, now_ms)?;

        // In this flow, the ID token need not contain the claims of the scopes (§5.4).
        let user_info = if self.claim.needs_user_info(&claims) {
            self.fetch_user_info(&metadata, &tokens, &claims).await?
        } else {
            Value::Null
        };
        Ok(self.claim.user(&claims, &user_info)?)
    }

    /// Asks for more claims about the subject of the ID token. Returns null if the provider has
    /// no UserInfo endpoint, or has sent no access token.
    async fn fetch_user_info(
        &self,
        metadata: &ProviderMetadata,
        tokens: &Tokens,
        claims: &Value,
    ) -> Result<Value, SignInError> {
        let Some(url) = &metadata.userinfo_endpoint else { return Ok(Value::Null) };
        let Some(token) = &tokens.access_token else { return Ok(Value::Null) };

        let bearer = Zeroizing::new(format!("Bearer {token}"));
        let answer = self.web.get(url, Some(bearer.as_str())).await?;
        let user_info = self.parse_user_info(metadata, &success_body(url, answer)?);
        let user_info = user_info.map_err(|why| format!("{url}: {why}"))?;

        // `sub` is the provider's id for the user. The response may be used only if it is about the
        // same user as the ID token (§5.3.2). A missing claim reads as null, so without the test
        // for a string, two missing subjects would count as equal.
        let expected = &claims["sub"];
        let found = &user_info["sub"];
        if !expected.is_string() || found != expected {
            return Err(format!("{url}: expected the subject {expected}, found {found}").into());
        }
        Ok(user_info)
    }

    /// Returns the claims in a UserInfo response, which is JSON or a signed JWT (§5.3.2). The
    /// signature is not verified, because the response comes directly from the provider over TLS.
    fn parse_user_info(
        &self,
        metadata: &ProviderMetadata,
        answer: &[u8],
    ) -> Result<Value, &'static str> {
        if let Ok(claims) = serde_json::from_slice(answer) {
            return Ok(claims);
        }
        let claims = str::from_utf8(answer).ok().and_then(jwt_claims).ok_or(
            "expected JSON or a signed JWT, found something else; \
             turn off the encryption of UserInfo responses for this client",
        )?;

        // `aud` (audience) names the clients for which the response is meant, and `iss` names its
        // issuer. We tolerate their absence, as in a plain JSON response, but not a wrong value.
        let is_for_us = match &claims["aud"] {
            Value::Null => true,
            Value::Array(audiences) => {
                audiences.iter().any(|audience| audience == self.client_id.as_str())
            }
            audience => audience == self.client_id.as_str(),
        };
        let is_from_issuer =
            claims.get("iss").is_none_or(|issuer| issuer == metadata.issuer.as_str());
        if !is_for_us || !is_from_issuer {
            return Err("the signed response has the wrong issuer or audience");
        }
        Ok(claims)
    }

    /// Redeems an authorization code, trying each way to authenticate the client in turn.
    async fn redeem_code(
        &self,
        metadata: &ProviderMetadata,
        auth_request: &AuthRequest,
        code: &str,
        redirect_uri: &str,
    ) -> Result<Tokens, SignInError> {
        let url = &metadata.token_endpoint;
        let mut errors = Vec::new();
        for auth in metadata.client_auths() {
            let form = self.token_request(auth_request, code, redirect_uri, *auth);
            let basic = match auth {
                ClientAuth::Basic => Some(self.basic_credentials()),
                ClientAuth::Post => None,
            };
            let basic = basic.as_ref().map(|basic| basic.as_str());
            let answer = self.web.send_form(url, &form, basic).await.map_err(SignInError::from);
            match answer.and_then(|answer| success_body(url, answer)) {
                Ok(answer) => {
                    let tokens = serde_json::from_slice(&answer);
                    return Ok(tokens.map_err(|e| format!("the provider sent no id_token: {e}"))?);
                }
                Err(error) => errors.push(error),
            }
        }
        Err(SignInError::combine(&errors))
    }

    /// Returns the request for a token.
    fn token_request(
        &self,
        auth_request: &AuthRequest,
        code: &str,
        redirect_uri: &str,
        auth: ClientAuth,
    ) -> Zeroizing<String> {
        let mut form = Serializer::new(String::new());
        form.append_pair("grant_type", "authorization_code")
            .append_pair("code", code)
            .append_pair("redirect_uri", redirect_uri)
            .append_pair("code_verifier", &auth_request.verifier);
        if auth == ClientAuth::Post {
            form.append_pair("client_id", &self.client_id)
                .append_pair("client_secret", &self.client_secret);
        }
        Zeroizing::new(form.finish())
    }

    /// Returns the client's credentials for HTTP basic authentication, encoded as in RFC 6749
    /// §2.3.1.
    fn basic_credentials(&self) -> Zeroizing<String> {
        let id = byte_serialize(self.client_id.as_bytes());
        let secret = byte_serialize(self.client_secret.as_bytes());
        let pair: String = id.chain([":"]).chain(secret).collect();
        Zeroizing::new(format!("Basic {}", BASE64_STANDARD.encode(Zeroizing::new(pair).as_bytes())))
    }

    /// Checks the issuer, audience, nonce and expiry of an ID token, and returns its claims.
    ///
    /// The signature is deliberately not verified. The token did not pass through the browser: we
    /// fetched it from the provider over TLS with a verified certificate, which already proves its
    /// origin. §3.1.3.7, number 6, allows this.
    fn validate_id_token(
        &self,
        metadata: &ProviderMetadata,
        token: &str,
        nonce: &str,
        now_ms: u64,
    ) -> Result<Value, IdTokenError> {
        let claims = jwt_claims(token).ok_or(IdTokenError::Unreadable)?;
        let is_for_us = match claims.get("aud") {
            Some(Value::Array(audiences)) => {
                // A token may name several clients as its audience. `azp` (authorized party) then
                // says to which of them it was issued. That must be us, so that another client
                // cannot use its own token here.
                let is_authorized =
                    audiences.len() <= 1 || text_claim(&claims, "azp") == self.client_id;
                is_authorized
                    && audiences.iter().any(|audience| audience == self.client_id.as_str())
            }
            _ => text_claim(&claims, "aud") == self.client_id,
        };
        if text_claim(&claims, "iss") != metadata.issuer
            || !is_for_us
            || text_claim(&claims, "nonce") != nonce
        {
            return Err(IdTokenError::Mismatch);
        }

        // `exp` is in seconds since 1970, and may have a fraction. If it is missing, we use 0, so
        // the token counts as expired.
        let expires = claims.get("exp").and_then(Value::as_f64).unwrap_or_default();
        if expires * 1_000.0 <= now_ms as f64 {
            return Err(IdTokenError::Expired);
        }
        Ok(claims)
    }

    /// Returns the provider's metadata from the cache, or fetches it.
    async fn discover(&self, now_ms: u64) -> Result<ProviderMetadata, SignInError> {
        if let Some(cached) = &*self.metadata.read_locked()
            && now_ms < cached.expires_ms
        {
            return Ok(cached.metadata.clone());
        }

        let url = format!("{}/.well-known/openid-configuration", self.issuer);
        let answer = success_body(&url, self.web.get(&url, None).await?)?;
        let fetched: ProviderMetadata =
            serde_json::from_slice(&answer).map_err(|error| format!("{url}: {error}"))?;
        if fetched.issuer.trim_end_matches('/') != self.issuer {
            let expected = &self.issuer;
            let found = &fetched.issuer;
            return Err(format!("{url}: expected the issuer {expected}, found {found}").into());
        }
        let mut cache = self.metadata.write_locked();
        *cache = Some(CachedMetadata {
            metadata: fetched.clone(),
            expires_ms: now_ms + METADATA_CACHE_MS,
        });
        Ok(fetched)
    }
}

/// Why an ID token is not accepted.
#[derive(Debug, thiserror::Error)]
enum IdTokenError {
    #[error("the provider's id_token cannot be read")]
    Unreadable,
    #[error("the provider's id_token has the wrong issuer, audience or nonce")]
    Mismatch,
    #[error("the provider's id_token has expired: check for clock skew")]
    Expired,
}

impl From<IdTokenError> for SignInError {
    fn from(error: IdTokenError) -> Self {
        Self::Provider(error.to_string())
    }
}

/// Returns the value of a claim, which is empty if it is missing or is not a string.
fn text_claim<'a>(claims: &'a Value, name: &str) -> &'a str {
    claims.get(name).and_then(Value::as_str).unwrap_or_default()
}

/// Returns the claims of a signed JWT, without verifying its signature.
fn jwt_claims(token: &str) -> Option<Value> {
    let payload = BASE64.decode(token.split('.').nth(1)?).ok()?;
    serde_json::from_slice(&payload).ok()
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use serde_json::json;

    use super::*;

    /// A provider with one user.
    #[derive(Default)]
    struct Fake {
        claims: Mutex<Value>,
        userinfo: Mutex<Value>,
        /// The client is registered for `client_secret_basic`.
        is_basic: bool,
        signs_userinfo: bool,
        methods: Option<Vec<&'static str>>,
    }

    #[async_trait]
    impl Web for Fake {
        async fn get(
            &self,
            url: &str,
            authorization: Option<&str>,
        ) -> Result<Response<Vec<u8>>, String> {
            if url == "https://id.example/me" {
                assert_eq!(authorization, Some("Bearer access"));
                let mut answer = self.userinfo.lock().unwrap().to_string();
                if self.signs_userinfo {
                    answer = format!("e30.{}.c2ln\n", BASE64.encode(answer));
                }
                return Ok(Response::new(answer.into_bytes()));
            }
            assert_eq!(url, "https://id.example/.well-known/openid-configuration");
            let metadata = json!({
                "issuer": "https://id.example/",
                "authorization_endpoint": "https://id.example/sign-in?tenant=1",
                "token_endpoint": "https://id.example/token",
                "userinfo_endpoint": "https://id.example/me",
                "token_endpoint_auth_methods_supported": self.methods,
            });
            Ok(Response::new(metadata.to_string().into_bytes()))
        }

        async fn send_form(
            &self,
            url: &str,
            form: &str,
            authorization: Option<&str>,
        ) -> Result<Response<Vec<u8>>, String> {
            assert_eq!(url, "https://id.example/token");
            assert!(form.contains("code=c%26d&"), "{form}");
            let basic = format!("Basic {}", BASE64_STANDARD.encode("ppswitch:se%3Acret"));
            let found = (authorization == Some(&*basic), form.contains("client_secret=se%3Acret"));
            if found != (self.is_basic, !self.is_basic) {
                let refusal = br#"{"error": "invalid_client"}"#.to_vec();
                return Ok(Response::builder().status(401).body(refusal).unwrap());
            }
            let claims = BASE64.encode(self.claims.lock().unwrap().to_string());
            let id_token = format!("e30.{claims}.c2ln");
            let tokens = json!({ "id_token": id_token, "access_token": "access" });
            Ok(Response::new(tokens.to_string().into_bytes()))
        }
    }

    fn provider(web: &Arc<Fake>) -> Provider {
        let secret = Zeroizing::new("se:cret".to_owned());
        let claim = UserClaim { name: "preferred_username".to_owned(), is_trusted: false };
        let web = Arc::clone(web);
        Provider::new("https://id.example/", "ppswitch".to_owned(), secret, claim, web)
    }

    #[tokio::test]
    async fn user_may_come_from_userinfo_after_basic_authentication() {
        let both = vec!["client_secret_basic", "client_secret_post"];
        for methods in [None, Some(vec!["client_secret_basic"]), Some(both)] {
            let web = Arc::new(Fake { is_basic: true, methods, ..Fake::default() });
            let provider = provider(&web);
            let request = AuthRequest::new();
            *web.claims.lock().unwrap() = json!({
                "iss": "https://id.example/", "aud": "ppswitch", "exp": 2_000, "nonce": request.nonce, "sub": "1",
            });
            for (subject, expected) in [("1", Some("spqr5")), ("2", None)] {
                *web.userinfo.lock().unwrap() =
                    json!({ "sub": subject, "preferred_username": "spqr5" });
                let user = provider.end(&request, "c&d", "", 1_000_000).await;
                assert_eq!(user.as_deref().ok(), expected, "{user:?}");
            }
        }
    }

    #[tokio::test]
    async fn signed_userinfo_counts_if_it_is_for_us() {
        let web = Arc::new(Fake { signs_userinfo: true, ..Fake::default() });
        let provider = provider(&web);
        let request = AuthRequest::new();
        let issuer = "https://id.example/";
        *web.claims.lock().unwrap() = json!({
            "iss": issuer, "aud": "ppswitch", "exp": 2_000, "nonce": request.nonce, "sub": "1",
        });
        for (mut claims, expected) in [
            (json!({ "sub": "1", "iss": issuer, "aud": ["ppswitch"] }), Some("spqr5")),
            (json!({ "sub": "1" }), Some("spqr5")),
            (json!({ "sub": "2" }), None),
            (json!({ "sub": "1", "aud": "other" }), None),
            (json!({ "sub": "1", "iss": "https://evil.example" }), None),
        ] {
            claims["preferred_username"] = json!("spqr5");
            *web.userinfo.lock().unwrap() = claims;
            let user = provider.end(&request, "c&d", "", 1_000_000).await;
            assert_eq!(user.as_deref().ok(), expected, "{user:?}");
        }
    }

    #[tokio::test]
    async fn token_names_the_user_if_it_is_ours() {
        let web = Arc::new(Fake { userinfo: Mutex::new(json!({ "sub": "1" })), ..Fake::default() });
        let provider = provider(&web);
        let auth_request = AuthRequest::new();
        assert_eq!(AuthRequest::from_text(&auth_request.to_text()), Some(auth_request.clone()));
        let redirect_uri = "https://mail.example/manage/oidc/return";
        let url = provider.begin(&auth_request, redirect_uri, 0).await.unwrap();
        assert!(
            url.starts_with("https://id.example/sign-in?tenant=1&response_type=code&"),
            "{url}"
        );
        let good = json!({
            "iss": "https://id.example/", "aud": "ppswitch", "exp": 2_000, "nonce": auth_request.nonce,
            "sub": "1", "preferred_username": "spqr5",
        });
        let with = |name: &str, value: Value| {
            let mut claims = good.clone();
            claims[name] = value;
            claims
        };
        for (claims, expected) in [
            (good.clone(), Ok("spqr5")),
            (with("aud", json!(["ppswitch"])), Ok("spqr5")),
            (with("aud", json!(["ppswitch", "other"])), Err("wrong issuer")),
            (with("aud", json!("other")), Err("wrong issuer")),
            (with("iss", json!("https://evil.example")), Err("wrong issuer")),
            (with("nonce", json!("x")), Err("wrong issuer")),
            (with("exp", json!(1)), Err("expired")),
            (with("preferred_username", json!("")), Err("no preferred_username")),
            (with("preferred_username", json!("a\nb")), Err("not valid")),
        ] {
            *web.claims.lock().unwrap() = claims.clone();
            let user = provider.end(&auth_request, "c&d", redirect_uri, 1_000_000).await;
            match expected {
                Ok(name) => assert_eq!(user.unwrap(), name, "{claims}"),
                Err(why) => assert!(user.unwrap_err().to_string().contains(why), "{claims}"),
            }
        }
    }
}
