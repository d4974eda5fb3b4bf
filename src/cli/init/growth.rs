//! `--postgres` or `--redis` in a directory with the embedded broker: changes its files so that applying them moves the data.
//!
//! One atomic write both selects the new broker and makes the nodes wait for the move, so no state of the directory serves an empty
//! broker. The record comes last, and a run that was interrupted can be repeated.

use serde_json::{Value, json};

use super::{
    InitError,
    arguments::{Cluster, Site},
    broker::{Broker, Ca},
    database,
    directory::{Directory, NewFile},
    edit::Document,
    gitignore, host, kubernetes,
    kubernetes::VALUES,
    kustomization, redis,
    setup::{Platform, RECORD, Setup},
    yaml,
};

const HOST_SETTING: &str = "move_from";
const CHART_VALUE: &str = "moveFromEmbedded";
/// What the user has already chosen for these keys stays.
const KEPT: [&str; 4] = ["replicas", "max_size", "durability", "DURABILITY"];

const AS_NODE: &str = "sudo -u landline env -C /var/lib/landline landline --config /etc/landline/landline.yaml";

/// The new broker, if the flags ask for a conversion, or repeat one whose move may still be ahead.
pub(super) fn requested(directory: &Directory, recorded: &Setup, given: &Setup, adds_keys: bool) -> Option<Broker> {
    let (name, key) = match recorded.platform {
        Platform::Host => (host::SETTINGS, HOST_SETTING),
        Platform::Kubernetes(_) => (VALUES, CHART_VALUE),
    };
    let is_moving = || Document::read(directory, name).is_ok_and(|file| is_set(&file.value()[key]));

    Broker::of(given).filter(|_| Broker::of(recorded).is_none() || (!adds_keys && is_moving()))
}

/// Returns the lines to print.
pub(super) fn run(directory: &Directory, mut setup: Setup, given: &Setup, broker: Broker) -> Result<Vec<String>, InitError> {
    let is_converted = Broker::of(&setup).is_some();
    if !is_converted {
        let Site { postgres, postgres_ca_file, redis, redis_sentinel, redis_cluster, redis_ca_file, redis_server_name, .. } =
            given.site.clone();
        setup.site = Site {
            postgres,
            postgres_ca_file,
            redis,
            redis_sentinel,
            redis_cluster,
            redis_ca_file,
            redis_server_name,
            ..setup.site
        };
    }
    setup.check_complete()?;
    setup.check_unchanged(given)?;

    let mut report = if is_converted {
        vec!["This directory is already converted, so nothing was changed.".to_owned()]
    } else {
        convert(directory, &setup, broker)?
    };
    report.extend(broker.advice(&setup).map(str::to_owned));

    let next = match broker {
        Broker::Postgres => "Next, set max_size to about 70% of the database's disk, and move the data:",
        Broker::Redis => "Next, check that the backlog fits in Redis's memory, and move the data:",
    };
    report.extend([String::new(), next.to_owned()]);
    report.extend(super::commands(directory.path(), [broker.command()].into_iter().chain(commands(&setup, broker)).collect()));
    Ok(report)
}

fn convert(directory: &Directory, setup: &Setup, broker: Broker) -> Result<Vec<String>, InitError> {
    let mut edits = match &setup.platform {
        Platform::Host => vec![(host::SETTINGS, settings(directory, setup)?)],
        Platform::Kubernetes(cluster) => release(directory, setup, cluster)?,
    };
    let record = setup.record()?;
    edits.push((RECORD, record.content));

    let mut files = broker.files_for_existing(directory, setup)?;
    let secrets: Vec<_> = files.iter().filter(|file| file.is_secret).map(|file| file.name.clone()).collect();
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
        format!("Converted the directory to {}. The keys, the certificate and the password are unchanged.", broker.title()),
        format!("Keep these changes in version control: {}.", public.join(", ")),
        format!("Keep these secrets out of it, and store a copy safely: {}.", secrets.join(", ")),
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
        format!("{}{CHART_VALUE}: true  # nodes wait until a Job has copied the volume\n", kubernetes::broker(setup, cluster));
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
    if Broker::of(setup) == Some(Broker::Redis) {
        values.set(&["settings", "DURABILITY_DECLARATIONS"], &json!(redis::DECLARATION))?;
        values.set(&["networkPolicy", "brokerPorts"], &json!(redis::ports(setup)))?;
    }

    let mut edits = Vec::new();
    if let Some(ca) = Ca::of(setup) {
        let name = ca.config_map(cluster);
        values.include(&["extraVolumes"], &format!("{{name: {name}, configMap: {{name: {name}}}}}"))?;
        values.include(&["extraVolumeMounts"], &format!("{{name: {name}, mountPath: {}, readOnly: true}}", ca.mount()))?;

        let mut objects = Document::read(directory, kustomization::NAME)?;
        objects.include(&[kustomization::CONFIG_MAPS], &format!("{{name: {name}, files: [{}]}}", ca.file()))?;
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
        return Err("restore.archive would be restored into the new broker; remove it first");
    }
    Ok(())
}

fn is_set(value: &Value) -> bool {
    !value.is_null() && *value != "" && *value != json!(false)
}

fn commands(setup: &Setup, broker: Broker) -> Vec<String> {
    let Platform::Kubernetes(cluster) = &setup.platform else {
        return vec![
            host::install(&format!("{} {}", host::broker_files(setup), host::SETTINGS)),
            format!("{AS_NODE} check-config"),
            "sudo systemctl restart landline".to_owned(),
            format!("{AS_NODE} move"),
        ];
    };

    let namespace = kubernetes::namespace(cluster);
    vec![
        format!("{} | kubectl create -f -", broker.secret().print_command()),
        kustomization::APPLY.to_owned(),
        format!(r#"helm upgrade {} "$CHART" --namespace {namespace} -f {VALUES}"#, kubernetes::release(cluster)),
        format!("kubectl rollout status deployment/{} --namespace {namespace} --timeout 1h", kubernetes::full_name(cluster)),
    ]
}
