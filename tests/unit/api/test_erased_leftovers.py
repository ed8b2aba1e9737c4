"""Leftovers of an erased agent in an S3 archive (moto) and in the data folder."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from tallystick._model.question_names import questions_prefix
from tallystick_node.api.erasures import find_leftovers
from tallystick_node.config.values import ArchiveSetting, S3Location
from tallystick_node.core.types import Target
from tallystick_node.services.retention.archive.log_file import path_part
from tallystick_node.services.retention.archive.s3 import open_client
from tallystick_node.storage.files import RealFiles
from tests.support.key_services import aws, aws_server  # noqa: F401 - fixtures


@pytest.mark.slow
async def test_only_folders_of_the_agent_and_its_questions_are_listed(tmp_path, aws):  # noqa: F811
    locations = [S3Location(bucket, "p", aws.url, aws.region) for bucket in ("of-erasures", "not-created")]
    s3, question = open_client(locations[0]), path_part(questions_prefix("team/a") + "1")
    s3.create_bucket(Bucket="of-erasures")
    for name in ("team%2Fa", "team%2Fab", question, path_part(questions_prefix("b") + "1")):
        s3.put_object(Bucket="of-erasures", Key=f"p/demo/{name}/main/1-2.jsonl.gz", Body=b"")
    (tmp_path / "replaced-1").mkdir()
    (tmp_path / "replaced.json").touch()
    config = SimpleNamespace(data_folder=tmp_path, archives=[ArchiveSetting("any", each) for each in locations])
    assert await find_leftovers(config, RealFiles(), Target("demo", "team/a")) == [
        ("replaced_folder", str(tmp_path / "replaced-1")),
        ("archive", f"s3://of-erasures/p/demo/{question}/"),
        ("archive", "s3://of-erasures/p/demo/team%2Fa/"),
        ("unchecked_archive", "s3://not-created/p/demo/team%2Fa/"),
    ]
