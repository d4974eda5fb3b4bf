//! The Account page: who the caller is to Landline, and why they have their access.

use askama::Template;
use http::StatusCode;

use super::{
    context::Context,
    exchange::{Failure, Frame, Response, render},
};
use crate::{admin::access::Access, auth::Grant};

#[derive(Template)]
#[template(path = "account.html")]
struct Page {
    frame: Frame,
    /// Empty for a caller to whom no policy applies.
    principals: Vec<String>,
    grants: Vec<Grant>,
}

pub async fn page(context: Context) -> Result<Response, Failure> {
    context.require_operator()?;

    let mut page = Page { frame: context.frame("account", "Account"), principals: Vec::new(), grants: Vec::new() };
    if let Access::Principal(guard, caller) = &context.access {
        page.principals = caller.members().into();
        // Groups can be many, and would hide the others.
        page.principals.sort_by_key(|principal| principal.starts_with("group:"));
        page.grants.extend(guard.grants_of(caller).await?);
    }
    Ok(render(StatusCode::OK, &page))
}
