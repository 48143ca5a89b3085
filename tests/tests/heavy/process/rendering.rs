//! `render` through many rotations of a certificate and its key.

use tests::{drill_parameter, support::rendering::rotate_pair};

#[tokio::test(flavor = "multi_thread")]
async fn heavy_certificate_and_key_match_through_200_rotations() {
    rotate_pair(drill_parameter("CINNABAR_DRILL_ROTATIONS", 200)).await;
}
