//! The ringway proxy with a layer that verifies a bearer token. The token's claim `tenant` is the routing key.

use std::process::ExitCode;

use http::header::{AUTHORIZATION, WWW_AUTHENTICATE};
use http::{HeaderValue, Request, Response, StatusCode};
use jsonwebtoken::{Algorithm, DecodingKey, Validation};
use ringway::layer::{Body, RoutingKey};
use serde::Deserialize;
use tower_http::validate_request::ValidateRequestHeaderLayer;

#[global_allocator]
static ALLOCATOR: ringway::Allocator = ringway::Allocator;

#[derive(Deserialize)]
struct Claims {
    tenant: String,
}

#[expect(clippy::result_large_err, reason = "tower-http wants a whole response as the error")]
fn main() -> ExitCode {
    ringway::main_with_layer(|| {
        let secret = std::env::var("JWT_SECRET").unwrap_or_default();
        assert!(secret.len() >= 32, "set JWT_SECRET to a secret of at least 32 bytes");
        let key = DecodingKey::from_secret(secret.as_bytes()).expect("the secret is not empty");
        // Accepts only this algorithm, and requires a claim `exp` that has not passed.
        let validation = Validation::new(Algorithm::HS256);
        ValidateRequestHeaderLayer::custom(move |request: &mut Request<Body>| {
            let claims = verified_claims(request, &key, &validation).ok_or_else(unauthorized)?;
            request.extensions_mut().insert(RoutingKey::new(claims.tenant));
            Ok(())
        })
    })
}

fn verified_claims(request: &Request<Body>, key: &DecodingKey, validation: &Validation) -> Option<Claims> {
    let (scheme, token) = request.headers().get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("Bearer") {
        return None;
    }
    Some(jsonwebtoken::decode(token.trim(), key, validation).ok()?.claims)
}

fn unauthorized() -> Response<Body> {
    let mut response = Response::new(Body::from("The request needs a valid bearer token.\n"));
    *response.status_mut() = StatusCode::UNAUTHORIZED;
    response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    response
}
