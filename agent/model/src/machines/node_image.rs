//! What `disco init --image` and the nodes that start from its image agree on.

/// The label that says from which kind of image a node has started, and its values.
pub const LABEL: &str = "disco.image";
pub const OWN: &str = "own";
pub const VOLUNTEER: &str = "volunteer";

/// The name of the file with the join token for volunteers' nodes. The first node reads it, so that
/// the cluster admits those nodes.
pub const VOLUNTEER_TOKEN: &str = "volunteer-token";
/// The folder with the project. Each archive in it is named by its position in
/// `CarriedProject::archives`.
pub const PROJECT: &str = "project";
/// The file in that folder with the `CarriedProject`.
pub const CONTENTS: &str = "contents";
