//! The `quotas` section of the policy file, which overrides the `LIMIT_*` settings for single projects.

use std::collections::HashMap;

use bytesize::ByteSize;
use serde_json::Value;

use crate::{
    auth::policy::Mistake,
    model::{names::is_project_id, quota::Quota},
};

/// The limits that differ from the settings, by project.
pub(crate) type Overrides = HashMap<String, HashMap<Quota, u64>>;

pub(crate) fn compile(written: &HashMap<String, HashMap<String, Value>>) -> Result<Overrides, Mistake> {
    let mut overrides = Overrides::new();
    for (project, limits) in written {
        if !is_project_id(project) {
            return Err(Mistake::new(
                &["quotas", project],
                project,
                "is not a project ID; the LIMIT_* settings are the defaults",
            ));
        }

        for (name, value) in limits {
            let invalid = |rule: String| Mistake::new(&["quotas", project, name], name, rule);
            let spelling = name.replace('_', "");
            let Some(quota) = Quota::ALL.into_iter().find(|quota| quota.name().replace('_', "").eq_ignore_ascii_case(&spelling))
            else {
                return Err(invalid(format!("is not a quota; it must be one of {}", Quota::ALL.map(Quota::name).join(", "))));
            };

            let limit = parse(quota, value).filter(|limit| *limit <= quota.maximum());
            let limit =
                limit.ok_or_else(|| invalid(format!("must be a whole number from 0 (no limit) to {}", quota.maximum())))?;
            if overrides.entry(project.clone()).or_default().insert(quota, limit).is_some() {
                return Err(invalid("is given twice".into()));
            }
        }
    }
    Ok(overrides)
}

fn parse(quota: Quota, value: &Value) -> Option<u64> {
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    if quota.is_bytes() && text.ends_with(char::is_alphabetic) {
        return text.parse::<ByteSize>().ok().map(|size| size.as_u64());
    }

    // Helm writes large numbers as 1e+06.
    text.parse::<f64>().ok().filter(|number| *number >= 0.0 && number.fract() == 0.0).map(|number| number as u64)
}

/// The limits of one project.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ProjectLimits([u64; Quota::ALL.len()]);

impl ProjectLimits {
    /// 0 means no limit.
    pub fn of(&self, quota: Quota) -> u64 {
        self.0[quota as usize]
    }

    pub fn of_mut(&mut self, quota: Quota) -> &mut u64 {
        &mut self.0[quota as usize]
    }

    pub(crate) fn overridden(&self, overrides: &HashMap<Quota, u64>) -> Self {
        Self(Quota::ALL.map(|quota| overrides.get(&quota).copied().unwrap_or(self.of(quota))))
    }
}
