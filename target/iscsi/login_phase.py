"""The login phase of one connection (RFC 7143 §6.3): sends Login Responses and reports the result as an event."""

from dataclasses import replace

from storage_model.errors import RemoteProtocolError
from storage_model.standards.iscsi_pdu import LoginRequestPdu, LoginResponsePdu, LoginStatus, Opcode
from storage_model.standards.iscsi_stream import RawPdu
from storage_model.standards.iscsi_text import format_text
from target.iscsi.events import ConnectionEnded, LoginCompleted, LoginRedirected
from target.iscsi.login import LoginNegotiation
from target.iscsi.outgoing import SendQueue


class LoginPhase:
    """The PDU exchange of one login. The final response is held back until the portal assigns a TSIH or rejects it."""

    def __init__(self, negotiation: LoginNegotiation, outgoing: SendQueue) -> None:
        self._negotiation = negotiation
        self._outgoing = outgoing
        self._is_first_request = True
        self.status: LoginStatus | None = None
        """The status of the final Login Response, once that has been sent."""
        self._last_response: LoginResponsePdu | None = None

    def receive(
        self, raw: RawPdu, refusal: RemoteProtocolError | None = None
    ) -> LoginCompleted | ConnectionEnded | None:
        """Process one PDU, or answer it with ``refusal``. Return the event that ends the login, if any."""
        if raw.opcode != Opcode.LOGIN_REQUEST:
            error = RemoteProtocolError("PDU other than Login during login", LoginStatus.INVALID_DURING_LOGIN)
            return self._fail(LoginResponsePdu(itt=raw.itt), error)
        request = LoginRequestPdu.decode(raw.bhs, raw.ahs, raw.data)
        if self._is_first_request:
            self._is_first_request = False
            # Login is an immediate command, so the first SCSI command has the same CmdSN (§11.12.8).
            self._outgoing.window.exp_cmd_sn = request.cmd_sn
        login = self._negotiation
        refused = LoginResponsePdu(csg=request.csg, isid=request.isid, tsih=request.tsih, itt=request.itt)
        if refusal is not None:
            return self._fail(refused, refusal)
        try:
            response = login.receive(request)
        except RemoteProtocolError as error:
            return self._fail(refused, error)
        if not login.is_complete:
            self._send(response)
            return None
        self._last_response = response
        return LoginCompleted(login.initiator_name, login.isid, login.tsih, login.nexus, login.rule)

    def accept(self, tsih: int) -> None:
        """Send the final Login Response with the new session's TSIH."""
        assert self._last_response is not None
        self._send(self._last_response, tsih)
        self._last_response, self.status = None, LoginStatus.SUCCESS

    def reject(self, status: int, reason: str) -> ConnectionEnded:
        """Fail a fully negotiated login with ``status`` (a LoginStatus) and return the resulting event."""
        assert self._last_response is not None
        return self._fail(self._last_response, RemoteProtocolError(reason, status))

    def _send(self, response: LoginResponsePdu, tsih: int | None = None) -> None:
        window = self._outgoing.window
        self._outgoing.send(
            LoginResponsePdu(  # ``dataclasses.replace`` would cost more than the rest of this method
                transit=response.transit,
                csg=response.csg,
                nsg=response.nsg,
                isid=response.isid,
                tsih=response.tsih if tsih is None else tsih,
                itt=response.itt,
                stat_sn=self._outgoing.take_stat_sn(),
                exp_cmd_sn=window.exp_cmd_sn,
                max_cmd_sn=window.max_cmd_sn,
                status=response.status,
                data=response.data,
            )
        )

    def _fail(self, response: LoginResponsePdu, error: RemoteProtocolError) -> ConnectionEnded:
        self.status = LoginStatus(error.reason)
        moved_to = error.address if isinstance(error, LoginRedirected) else ""
        # No portal group tag here, because TargetAddress carries one only in SendTargets responses (§13.8).
        data = format_text({"TargetAddress": moved_to}) if moved_to else b""
        self._send(replace(response, transit=False, nsg=0, status=error.reason, data=data))
        reason = f"login {error}" if moved_to else f"login refused with status {error.reason:04X}h: {error}"
        return ConnectionEnded(reason, is_expected=bool(moved_to))
