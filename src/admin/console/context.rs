//! What every handler of the console receives.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use axum::extract::{FromRequest, Path, Request as HttpRequest};
use http::{Method, StatusCode};

use super::{
    exchange::{Failure, Frame, Request},
    gate,
    names::Search,
};
use crate::{
    admin::{
        Admin,
        access::{Access, Visible},
        audit::{self, Action},
        auth::{
            Console,
            operators::{Operator, Operators},
        },
        diagnosis::survey::Survey,
    },
    audit::Record,
    auth::Requester,
    connector::{
        Connector,
        monitor::inventory::{Inventory, Item, TopicSummary},
        observer::traffic::Flow,
    },
};

/// How long a page waits for backlogs before it does without them.
pub(super) const BROKER_TIMEOUT: Duration = Duration::from_secs(5);

impl Admin {
    pub(super) fn frame(&self, section: &'static str, title: impl Into<String>, operator: Option<Operator>) -> Frame {
        Frame {
            title: title.into(),
            section,
            has_activity: operator.is_some() && self.audit_log().topic().is_some(),
            has_sessions: self.console.sign_on.is_some() && operator.as_ref().is_some_and(|user| user.access.sees_installation()),
            has_undo: operator.is_some() && self.connector().is_some_and(|connector| connector.resources.undo.window_ms() > 0),
            operator,
            has_sign_in: self.console.sign_on.is_some() || self.console.operators.as_ref().is_some_and(Operators::has_password),
        }
    }
}

/// A request that was let in, and what it is about.
pub(super) struct Context {
    pub admin: Arc<Admin>,
    pub console: Arc<Console>,
    pub connector: Arc<Connector>,
    pub request: Request,
    pub operator: Option<Operator>,
    pub access: Access,
}

/// The project and the ID in a resource's URL.
pub(super) type ResourcePath = Path<(String, String)>;

impl Context {
    pub fn frame(&self, section: &'static str, title: impl Into<String>) -> Frame {
        self.admin.frame(section, title, self.operator.clone())
    }

    pub fn require_operator(&self) -> Result<(), Failure> {
        let text = "This page requires signing in. Set CONNECTORS_GCP_ADMIN_PASSWORD_FILE to enable it.";
        if self.operator.is_some() { Ok(()) } else { Err(Failure::new(StatusCode::FORBIDDEN, text)) }
    }

    pub fn requester(&self) -> Result<Requester<'_>, Failure> {
        self.access.requester(&self.admin)
    }

    /// The audit record of this request.
    pub fn record(&self, action: Action, resource: &str) -> Record {
        audit::record(self.operator.as_ref(), self.request.peer, action, resource)
    }

    /// False for a script that sends the password with each request.
    pub fn is_browser(&self) -> bool {
        self.operator.as_ref().is_some_and(|operator| operator.csrf.is_some())
    }

    /// The inventory, with every change that this node knows of.
    pub async fn inventory(&self) -> Result<&Inventory, Failure> {
        self.connector.monitor.inventory.sync().await?;
        Ok(&self.connector.monitor.inventory)
    }

    /// The recent state of every subscription. Also brings the inventory up to date.
    pub async fn survey(&self) -> Result<Arc<Survey>, Failure> {
        self.inventory().await?;
        Ok(self.admin.surveys.recent(&self.connector).await)
    }

    /// The subscriptions that the caller sees and that `matches` selects.
    pub fn subscriptions(&self, matches: impl Fn(&Item) -> bool) -> Vec<Item> {
        let visible = self.access.visible("subscriptions");
        let resources = self.connector.monitor.inventory.resources();
        resources
            .subscriptions
            .values()
            .filter(|item| visible.contains(item.summary.name.project()) && matches(item))
            .cloned()
            .collect()
    }

    /// The topics that the caller sees.
    pub fn topics(&self) -> Vec<Arc<TopicSummary>> {
        let visible = self.access.visible("topics");
        let resources = self.connector.monitor.inventory.resources();
        resources.topics.values().filter(|topic| visible.contains(topic.name.project())).cloned().collect()
    }

    /// The projects to choose from: `chosen`, and those in which the caller sees resources or could.
    pub async fn projects(&self, chosen: &str) -> Result<BTreeSet<String>, Failure> {
        let inventory = self.inventory().await?;
        let mut projects: BTreeSet<_> = Some(chosen).filter(|chosen| !chosen.is_empty()).map(str::to_owned).into_iter().collect();

        for collection in ["topics", "subscriptions"] {
            match self.access.visible(collection) {
                Visible::Projects(granted) => projects.extend(granted),
                Visible::All => {
                    let resources = inventory.resources();
                    let names = resources.topics.keys().chain(resources.subscriptions.keys());
                    let names = names.filter(|name| name.split('/').nth(2) == Some(collection));
                    projects.extend(names.filter_map(|name| name.split('/').nth(1)).map(str::to_owned));
                }
            }
        }
        Ok(projects)
    }

    /// The search of a list, with the projects that its form offers.
    pub async fn search(&self) -> Result<Search, Failure> {
        let mut search = Search::new(&self.request.query);
        search.projects = self.projects(&search.project).await?;
        Ok(search)
    }

    /// Reads the current backlogs. Those that cannot be read are shown as unavailable.
    pub async fn refreshed(&self, mut items: Vec<Item>) -> Vec<Item> {
        items.iter_mut().for_each(|item| item.stats = None);
        let _ = tokio::time::timeout(BROKER_TIMEOUT, self.connector.monitor.inventory.refresh(&mut items)).await;
        items
    }

    /// Messages per second on all nodes.
    pub fn rate(&self, incarnation: u64, flow: Flow) -> f64 {
        self.connector.monitor.history.lock().rate(incarnation, flow)
    }
}

/// Rejects a POST unless it comes from an operator and passes the CSRF check, so no handler can forget either.
impl FromRequest<Arc<Admin>> for Context {
    type Rejection = Failure;

    async fn from_request(mut http_request: HttpRequest, admin: &Arc<Admin>) -> Result<Self, Failure> {
        let operator = http_request.extensions_mut().remove::<Operator>();
        let request = Request::from_request(http_request, admin).await?;
        let connector = admin.connector().cloned().ok_or_else(Failure::not_ready)?;
        if request.method == Method::POST {
            let text = "The console is read-only. Set CONNECTORS_GCP_ADMIN_PASSWORD_FILE to allow changes.";
            gate::check_form(
                &admin.console,
                &request,
                operator.as_ref().ok_or_else(|| Failure::new(StatusCode::FORBIDDEN, text))?,
            )?;
        }
        Ok(Self {
            admin: admin.clone(),
            console: admin.console.clone(),
            connector,
            request,
            access: Operator::access_of(operator.as_ref()),
            operator,
        })
    }
}
