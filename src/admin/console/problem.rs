//! Why a form was rejected, and at which of its fields.

use http::StatusCode;

use super::exchange::{Failure, Response};
use crate::{
    auth::{AccessError, AdmissionError},
    connector::ConnectorError,
    model::NameError,
};

#[derive(Debug)]
pub struct Problem {
    pub failure: Failure,
    /// The name of the field to mark, or empty.
    pub field: String,
    /// The error in the API's terms, until a form has put it into its own.
    pub cause: Option<Box<ConnectorError>>,
}

/// An extension of a response that shows a form again: the reason.
#[derive(Clone)]
pub struct Reason(pub String);

impl Problem {
    /// The value of a field is invalid.
    pub fn at(field: &str, label: &str, why: &str) -> Self {
        Self::from(Failure::bad("")).reworded(field, label, why)
    }

    /// Keeps only the status.
    pub fn reworded(self, field: &str, label: &str, why: &str) -> Self {
        let text = format!("{label}: {}.", why.trim_end_matches('.'));
        Self { failure: Failure::new(self.failure.status, text), field: field.into(), cause: None }
    }

    /// Keeps the status and the text.
    pub fn marking(self, field: &str, label: &str) -> Self {
        let why = self.failure.text.clone();
        self.reworded(field, label, &why)
    }

    pub fn conflict(text: impl Into<String>) -> Self {
        Failure::new(StatusCode::CONFLICT, text).into()
    }

    /// Gives a page that shows this problem its status.
    pub fn on_page(&self, mut page: Response) -> Response {
        if page.status().is_success() {
            *page.status_mut() = self.failure.status;
        }
        page.extensions_mut().insert(Reason(self.failure.text.clone()));
        page
    }
}

impl From<Failure> for Problem {
    fn from(failure: Failure) -> Self {
        Self { failure, field: String::new(), cause: None }
    }
}

impl From<ConnectorError> for Problem {
    fn from(error: ConnectorError) -> Self {
        Self { failure: error.clone().into(), field: String::new(), cause: Some(Box::new(error)) }
    }
}

impl From<NameError> for Problem {
    fn from(error: NameError) -> Self {
        Failure::from(error).into()
    }
}

impl From<AdmissionError> for Problem {
    fn from(error: AdmissionError) -> Self {
        match error {
            AdmissionError::Access(AccessError::Failed(error)) => error.into(),
            error => Failure::from(error).into(),
        }
    }
}
