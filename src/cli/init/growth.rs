//! `landline init --postgres` in a directory with the embedded broker: changes its files so that applying them moves the data.
//!
//! One atomic write both selects the database and makes the nodes wait for the move, so no state of the directory serves an empty
//! database. The record comes last, and a run that was interrupted can be repeated.

use serde_json::{Value, json};

use super::{
    InitError,
    arguments::Cluster,
    database,
    directory::{Directory, NewFile},
    edit::Document,
    gitignore, host, kubernetes,
    kubernetes::VALUES,
    kustomization,
    setup::{Platform, RECORD, Setup},
    yaml,
};

const HOST_SETTING: &str = "move_from";
const CHART_VALUE: &str = "moveFromEmbedded";
/// What the user has already chosen for these keys stays.
const KEPT: [&str; 4] = ["replicas", "max_size", "durability", "DURABILITY"];

const AS_NODE: &str = "sudo -u landline env -C /var/lib/landline landline --config /etc/landline/landline.yaml";

/// Whether `--postgres` asks for a conversion, or repeats one whose move may still be ahead.
pub(super) fn is_requested(directory: &Directory, recorded: &Setup, given: &Setup, adds_keys: bool) -> bool {
    let (name, key) = match recorded.platform {
        Platform::Host => (host::SETTINGS, HOST_SETTING),
        Platform::Kubernetes(_) => (VALUES, CHART_VALUE),
    };
    let is_moving = || Document::read(directory, name).is_ok_and(|file| is_set(&file.value()[key]));

    !given.site.postgres.is_empty() && (recorded.site.postgres.is_empty() || (!adds_keys && is_moving()))
}

/// Returns the lines to print.
pub(super) fn run(directory: &Directory, mut setup: Setup, given: &Setup) -> Result<Vec<String>, InitError> {
    let is_converted = !setup.site.postgres.is_empty();
    if !is_converted {
        setup.site.postgres.clone_from(&given.site.postgres);
        setup.site.postgres_ca_file.clone_from(&given.site.postgres_ca_file);
    }
    setup.check_unchanged(given)?;

    let mut report = if is_converted {
        vec!["This directory is already converted, so nothing was changed.".to_owned()]
    } else {
        convert(directory, &setup)?
    };
    report.extend(database::advice(&setup).map(str::to_owned));
    report.extend([String::new(), "Next, set max_size to about 70% of the database's disk, and move the data:".to_owned()]);
    report.extend(super::commands(directory.path(), database::command(&setup).into_iter().chain(commands(&setup)).collect()));
    Ok(report)
}

fn convert(directory: &Directory, setup: &Setup) -> Result<Vec<String>, InitError> {
    let mut edits = match &setup.platform {
        Platform::Host => vec![(host::SETTINGS, settings(directory, setup)?)],
        Platform::Kubernetes(cluster) => release(directory, setup, cluster)?,
    };
    let record = setup.record()?;
    edits.push((RECORD, record.content));

    let mut files = database::files_for_existing(directory, setup)?;
    if directory.has(gitignore::NAME) {
        files.insert(0, NewFile::public(gitignore::NAME, "", gitignore::completed(directory)?));
    } else {
        files.insert(0, gitignore::file());
    }
    files.extend(edits.into_iter().map(|(name, text)| NewFile::public(name, "", text)));
    files.retain(|file| !directory.read(&file.name).is_ok_and(|text| text == file.content));

    files.iter().try_for_each(|file| directory.replace(file))?;

    let public: Vec<_> = files.iter().filter(|file| !file.is_secret).map(|file| file.name.as_str()).collect();
    Ok(vec![
        "Converted the directory to PostgreSQL. The keys, the certificate and the password are unchanged.".to_owned(),
        format!("Keep these changes in version control: {}.", public.join(", ")),
        format!("Keep these secrets out of it, and store a copy safely: {}, {}.", database::URL, database::SCRIPT),
    ])
}

fn settings(directory: &Directory, setup: &Setup) -> Result<String, InitError> {
    let mut file = Document::read(directory, host::SETTINGS)?;
    let current = file.value();
    let rejected = |why: &str| InitError::Invalid(directory.join(host::SETTINGS), format!("{why}, so nothing was changed"));

    let is_resumed = is_set(&current[HOST_SETTING]);
    let data = if is_resumed {
        current[HOST_SETTING].as_str()
    } else {
        current["broker_url"].as_str().and_then(|url| url.strip_prefix("embedded:"))
    };
    let data = data.filter(|_| is_resumed || !is_set(&current["broker_url_file"]));
    let data = data.ok_or_else(|| rejected("broker_url does not select the embedded broker"))?;

    let lines =
        format!("{}{HOST_SETTING}: {}  # nodes wait until `landline move` has copied it\n", host::broker(setup), yaml(data));
    file.merge(&lines, &KEPT)?;
    Ok(file.text())
}

/// The kustomization comes first, because the values name its ConfigMap.
fn release(directory: &Directory, setup: &Setup, cluster: &Cluster) -> Result<Vec<(&'static str, String)>, InitError> {
    let mut values = Document::read(directory, VALUES)?;
    check_values(&values.value())
        .map_err(|why| InitError::Invalid(directory.join(VALUES), format!("{why}. Nothing was changed")))?;

    let lines =
        format!("{}{CHART_VALUE}: true  # nodes wait until a Job has copied the volume\n", kubernetes::postgres(setup, cluster));
    values.merge(&lines, &KEPT)?;

    let current = values.value();
    if database::has_standbys(setup)
        && current["settings"]["DURABILITY"].is_null()
        && current["secretSettings"]["DURABILITY"].is_null()
    {
        values.set(&["settings", "DURABILITY"], &json!("replicas:1"))?;
    }
    if let Some(rule) = kubernetes::other_database_ports(setup) {
        values.include(&["networkPolicy", "extraEgress"], &rule)?;
    }

    let mut edits = Vec::new();
    if setup.site.postgres_ca_file.is_some() {
        let name = format!("{}-postgres-ca", kubernetes::full_name(cluster));
        values.include(&["extraVolumes"], &format!("{{name: {name}, configMap: {{name: {name}}}}}"))?;
        values.include(&["extraVolumeMounts"], &format!("{{name: {name}, mountPath: /etc/postgres-ca, readOnly: true}}"))?;

        let mut objects = Document::read(directory, kustomization::NAME)?;
        objects.include(&[kustomization::CONFIG_MAPS], &format!("{{name: {name}, files: [{}]}}", database::CA))?;
        edits.push((kustomization::NAME, objects.text()));
    }
    edits.push((VALUES, values.text()));
    Ok(edits)
}

fn check_values(values: &Value) -> Result<(), &'static str> {
    if is_set(&values["mode"]) && values["mode"] != "embedded" && !is_set(&values[CHART_VALUE]) {
        return Err("mode is not embedded, so there is no volume to move from");
    }
    if values["persistence"]["whenDeleted"] == "Delete" && !is_set(&values["persistence"]["existingClaim"]) {
        return Err("the change of mode would delete the volume; set persistence.whenDeleted to Retain, and apply that first");
    }
    if is_set(&values["restore"]["archive"]) {
        return Err("restore.archive would be restored into the database; remove it first");
    }
    Ok(())
}

fn is_set(value: &Value) -> bool {
    !value.is_null() && *value != "" && *value != json!(false)
}

fn commands(setup: &Setup) -> Vec<String> {
    let Platform::Kubernetes(cluster) = &setup.platform else {
        let ca = if setup.site.postgres_ca_file.is_some() { format!(" {}", database::CA) } else { String::new() };
        return vec![
            host::install(&format!("{}{ca} {}", database::URL, host::SETTINGS)),
            format!("{AS_NODE} check-config"),
            "sudo systemctl restart landline".to_owned(),
            format!("{AS_NODE} move"),
        ];
    };

    let namespace = kubernetes::namespace(cluster);
    vec![
        "landline secrets print database | kubectl create -f -".to_owned(),
        kustomization::APPLY.to_owned(),
        format!(r#"helm upgrade {} "$CHART" --namespace {namespace} -f {VALUES}"#, kubernetes::release(cluster)),
        format!("kubectl rollout status deployment/{} --namespace {namespace} --timeout 1h", kubernetes::full_name(cluster)),
    ]
}
