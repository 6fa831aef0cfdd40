"""Arguments that a new user of ``pairvol.testing`` is likely to try: each one works, or its error gives the fix."""

from typing import Any

import pytest

from pairvol.testing import ArrayFactory, ArrayPairFactory, TaskFunction, TaskFunctionResponse, UserError, VpdPage

pytestmark = pytest.mark.sample("none")


def test_port_object_is_accepted_instead_of_its_number(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory(ports=2)
    array.fail(port=array.port(2))
    assert [array.device(port=port).send("READ(10)").sense for port in array.ports] == [None, "3/11/00"]
    with pytest.raises(UserError, match="belongs to another array"):
        array.fail(port=iscsi_array_factory().port(1))


def test_alua_state_of_an_array_is_that_of_its_first_port(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory(ports=2)
    array.alua = "standby"
    assert [array.alua, *(port.alua for port in array.ports)] == ["standby", "standby", "active/optimized"]


def test_replies_show_the_residual_and_the_response_name(iscsi_array_factory: ArrayFactory) -> None:
    disk = iscsi_array_factory().device()
    assert repr(disk.send("READ(10)", blocks=1, read=0)) == "<Reply GOOD, 0 bytes, residual -512>"
    assert disk.task_management(TaskFunction.LOGICAL_UNIT_RESET) is TaskFunctionResponse.COMPLETE


def test_argument_of_the_wrong_type_is_rejected_with_the_fix(iscsi_array_factory: ArrayFactory) -> None:
    array: Any = iscsi_array_factory(ports=2)
    for call, fix in (
        (lambda: array.fail(lba=range(10, 20)), "blocks=COUNT"),
        (lambda: array.fail(lba=(10, 20)), "blocks=COUNT"),
        (lambda: array.port(1).redirect(2), r"array\.port\(2\)"),
        (lambda: array.device().send("WRITE(10)", write="x"), "as bytes"),
        (lambda: array.device().task_management("LUN RESET"), "LOGICAL_UNIT_RESET"),
    ):
        with pytest.raises(UserError, match=fix):
            call()


def test_page_code_can_be_written_as_in_the_standards(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory()
    array.reply("INQUIRY", page="83h", data=b"id")
    assert array.device().send("INQUIRY", page_code=VpdPage.DEVICE_IDENTIFICATION, read=2).data == b"id"


@pytest.mark.parametrize(
    ("name", "fix"),
    [
        ("emulate", '"64M,emulate=FILE"'),
        ("max_transfer", "max-transfer=SIZE"),
        ("port", "mean ports"),
        ("block_size", "64M,block=512"),
        ("xyz", "use volumes, .*, record"),
    ],
)
def test_unknown_argument_is_rejected_with_the_fix(iscsi_array_factory: ArrayFactory, name: str, fix: str) -> None:
    with pytest.raises(UserError, match=fix):
        iscsi_array_factory(**{name: "1"})  # type: ignore[arg-type]  # deliberately wrong


def test_unknown_argument_of_two_sites_is_rejected_with_the_choices(array_pair_factory: ArrayPairFactory) -> None:
    with pytest.raises(UserError, match=r"'witnes': did you mean witness\?; use access, .*, fence, .*, trace"):
        array_pair_factory(witnes=True)  # type: ignore[call-arg]  # deliberately wrong
