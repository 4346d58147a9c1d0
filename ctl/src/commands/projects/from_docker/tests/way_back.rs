//! What the way back starts, copies and refuses, after changes on either side.

use super::{FILE, container, inventory, modules, survey};
use crate::{
    cluster::taken_over::{Phase, TakenOver},
    commands::projects::from_docker::{
        deployed::Deployed,
        inventory::PathContent,
        port_conflicts, returns,
        start_list::{StartList, mark_wanted},
        survey::{Direction, Survey},
    },
};
use disco_model::{projects::project::ProjectName, services::service::ServiceSpec};
use proto::v1;
use serde_json::{Value, json};

/// Both sides, some time after a move. The services are down, unless a test deploys one.
struct Sides {
    file: String,
    record: TakenOver,
    containers: Vec<Value>,
    status: v1::Status,
    specs: Vec<ServiceSpec>,
    paths: Vec<(&'static str, PathContent)>,
    sockets: &'static str,
    /// When `disco secret set WORD` has run.
    word_set_ms: Option<u64>,
}

#[derive(Debug)]
struct Decision {
    started: String,
    filled: Vec<String>,
    words: String,
    /// The subjects of the lines that call something older.
    older: Vec<String>,
}

impl Sides {
    fn after_move(file: &str, containers: &[Value]) -> Sides {
        let record = TakenOver { phase: Phase::AtDisco, ..survey(file, containers).unwrap().0 };
        let volumes = ["shop-rows", "shop-db--pg-data", "shop-pg--pg-data", "more"]
            .map(|name| v1::Volume { name: name.into(), ..Default::default() });
        Sides {
            file: file.into(),
            record,
            containers: containers.iter().cloned().map(stopped).collect(),
            status: v1::Status { volumes: volumes.into(), ..Default::default() },
            specs: Vec::new(),
            paths: Vec::new(),
            sockets: "",
            word_set_ms: None,
        }
    }

    fn usual() -> Sides {
        Sides::after_move(FILE, &[container("shop", "db")])
    }

    /// It leaves the record as an interrupted command does.
    fn decide(&mut self) -> Result<Decision, String> {
        let record = &self.record;
        let mut modules = modules(&self.file);
        if let Some(set_ms) = self.word_set_ms {
            modules.known.cluster.by_hand.insert("WORD".into(), set_ms);
            for used in modules.stacks[0].uses.values_mut().flatten() {
                used.kept = Some(Default::default());
            }
        }
        let deployed = &Deployed::new(
            &modules,
            record,
            "/laptop".as_ref(),
            ProjectName::FIRST,
            self.status.clone(),
            &self.specs,
        );
        let mut found = inventory(&self.containers, &record.containers);
        found.paths.extend(self.paths.iter().map(|(path, it)| ((*path).to_owned(), *it)));
        mark_wanted(&mut found, deployed, record);
        let list = &StartList::new(&found, deployed, record).map_err(|it| it.in_one_line())?;
        port_conflicts::check(list, deployed, record, &found, &[], self.sockets)
            .map_err(|it| it.in_one_line())?;
        let direction = Direction::ToDocker { deployed, list };
        let mut survey = Survey::new(&deployed.stack, &found, record.clone(), direction).unwrap();
        let returns = returns::plan(&mut survey, deployed, record, &found);
        let mut words = Vec::from_iter(survey.differences.0.iter().map(|(word, _)| *word));
        words.dedup();
        self.record.containers = list.to_record();
        let older = survey.lines.iter().filter(|(_, fate)| fate.contains("OLDER"));
        Ok(Decision {
            older: older.map(|(subject, _)| subject.clone()).collect(),
            started: Vec::from_iter(list.starting().map(|it| it.name())).join(" "),
            filled: returns.into_iter().map(|it| it.to).collect(),
            words: words.join(" "),
        })
    }
}

fn stopped(mut container: Value) -> Value {
    container["State"] = json!({ "Status": "exited" });
    container
}

/// As `docker compose create` makes it.
fn created(service: &str) -> Value {
    let mut new = container("shop", service);
    new["Id"] = json!(format!("new-{service}"));
    new["State"] = json!({ "Status": "created", "StartedAt": "0001-01-01T00:00:00Z" });
    new["HostConfig"]["PortBindings"] = new["NetworkSettings"]["Ports"].clone();
    new
}

#[test]
fn only_one_container_of_a_renamed_service_starts_also_after_an_interruption() {
    let file = FILE.replace("'5432:5432', '9000:9000'", "'127.0.0.1:5432:5432'");
    let renamed = file.replace("db:", "pg:");
    // If it is renamed before the move, that leaves the old container out.
    for (moved, words) in [(&file, ""), (&renamed, "images services")] {
        let mut sides = Sides::after_move(moved, &[container("shop", "db")]);
        sides.file.clone_from(&renamed);
        sides.record.folders.insert("./uploads".into(), "/srv/shop/uploads".into());
        sides.containers.push(created("pg"));
        let decision = sides.decide().unwrap();
        assert_eq!((&*decision.started, &*decision.words), ("pg", words));
        assert_eq!(decision.filled, ["shop_rows", "f00"]);
        assert_eq!(sides.decide().unwrap().started, "pg");
    }
}

#[test]
fn two_services_share_a_volume_only_if_the_stack_runs_both() {
    for (more, started) in
        [("", "db pg"), ("profiles: [old]", "pg"), ("deploy: { replicas: 0 }", "pg")]
    {
        let mut sides = Sides::usual();
        let fields =
            "image: postgres, volumes: ['rows:/pg', 'rows:/pg/data', './uploads:/uploads']";
        sides.file = format!(
            "{{ name: shop, services: {{ db: {{ {fields}, {more} }}, pg: {{ {fields} }} }}, \
             volumes: {{ rows: {{}} }} }}"
        );
        sides.containers.push(created("pg"));
        assert_eq!(sides.decide().unwrap().started, started, "{more}");
    }
}

#[test]
fn a_container_that_the_move_left_out_starts_again_but_no_twin_is_tolerated() {
    let mut sides = Sides::after_move(FILE, &[container("shop", "dump"), container("shop", "db")]);
    let decision = sides.decide().unwrap();
    assert_eq!((&*decision.started, &*decision.words), ("db dump", ""));
    sides.containers.push(container("other", "twin"));
    assert!(sides.decide().unwrap_err().contains("second writer"));
}

#[test]
fn each_change_that_a_container_lacks_needs_its_word() {
    for (old, new, words) in [
        ("", "", ""),
        (":15", ":16", "images"),
        ("${WORD}", "other", "variables"),
        ("image:", "user: ann\n    image:", "services"),
        ("services:", "services:\n  web: { image: web }", "services"),
        ("./uploads", "/mnt/uploads", "data"),
        ("'rows:/pg'", "'rows:/pg', './more:/more'", "data"),
        ("ports: [", "ports: ['81:81', ", "networks"),
        ("'5432:5432', '9000:9000'", "", "networks"),
    ] {
        let mut sides = Sides { file: FILE.replacen(old, new, 1), ..Sides::usual() };
        assert_eq!(sides.decide().unwrap().words, words, "{new}");
    }
    let mut sides = Sides::usual();
    sides.paths.push(("/srv/shop/uploads", PathContent::Missing));
    assert_eq!(sides.decide().unwrap().words, "data");
}

#[test]
fn the_image_and_the_mounts_that_run_count_and_not_the_tag_or_the_file() {
    let mut sides = Sides { containers: vec![created("db")], ..Sides::usual() };
    sides.containers[0]["Image"] = "sha256:new".into();
    assert_eq!(sides.decide().unwrap().words, "images");
    let spec = json!({
        "image": "postgres:15", "volumes": ["shop-rows:/pg", "/srv/shop/uploads:/uploads"],
        "ports": [{ "port": 5432, "public": 5432, "at": "127.0.0.1" }],
    });
    sides.specs.push(disco_spec::read_service("shop-db", &spec).unwrap());
    sides.file = FILE.replace("rows", "never_applied");
    for (digest, words) in [("sha256:16", ""), ("sha256:17", "images")] {
        sides.status.services = vec![v1::Service {
            name: "shop-db".into(),
            image_digest: digest.into(),
            ..Default::default()
        }];
        assert_eq!(sides.decide().unwrap().words, words);
    }
}

#[test]
fn after_an_interrupted_move_a_new_container_is_compared_and_nothing_is_copied() {
    let new = created("db").to_string().replace("f00", "ba2").replace("sha256:abc", "sha256:new");
    let mut sides = Sides { containers: vec![new.parse().unwrap()], ..Sides::usual() };
    sides.record.phase = Phase::Between;
    let decision = sides.decide().unwrap();
    assert_eq!((&*decision.words, decision.filled.len()), ("data images", 0));
}

#[test]
fn a_later_folder_is_filled_unless_that_would_replace_other_data() {
    for (source, path, content, filled, words) in [
        ("./more", "/srv/more", PathContent::Missing, true, ""),
        ("./more/a", "/srv/more/a", PathContent::EmptyFolder, true, ""),
        ("./more", "/srv/more", PathContent::Folder, true, "overwrite"),
        ("./more", "/srv/more", PathContent::File, false, "data"),
        ("./more", "/srv/shop", PathContent::Missing, false, "data"),
    ] {
        let mut sides = Sides::usual();
        sides.file = FILE.replace("'rows:/pg'", &format!("'rows:/pg', '{source}:/more'"));
        let mount = json!({ "Type": "bind", "Source": path, "Destination": "/more" });
        sides.containers[0]["Mounts"].as_array_mut().unwrap().push(mount);
        sides.paths.push(("/srv/more", content));
        let mut decision = sides.decide().unwrap();
        decision.filled.retain(|to| to.starts_with('/'));
        assert_eq!(decision.filled, filled.then_some("/srv/more").as_slice(), "{path}");
        assert_eq!(decision.words, words, "{path}");
    }
}

#[test]
fn a_port_that_another_program_has_stops_it() {
    for (sockets, is_free) in [
        ("tcp:   0: 0100007F:1538 00000000:0000 0A 0", false),
        ("tcp6:   0: 00000000000000000000000000000000:1538 0:0000 0A 0", false),
        ("tcp:   0: 0200007F:1538 00000000:0000 0A 0", true),
        ("udp:   0: 0100007F:1538 00000000:0000 07 0", true),
    ] {
        let mut sides = Sides { containers: vec![created("db")], sockets, ..Sides::usual() };
        assert_eq!(sides.decide().is_ok(), is_free, "{sockets}");
    }
}

#[test]
fn secrets_and_images_that_changed_after_the_move_are_named_as_older() {
    for (word_set_ms, tag, older) in [
        (None, ":15", ""),
        (Some(4), ":15", ""),
        (Some(6), ":15", "WORD of shop-db"),
        (None, ":16", "image of shop-db"),
    ] {
        let mut sides = Sides { word_set_ms, file: FILE.replace(":15", tag), ..Sides::usual() };
        sides.record.at_ms = 5;
        assert_eq!(sides.decide().unwrap().older.concat(), older);
    }
}
