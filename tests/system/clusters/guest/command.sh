# Run the shell commands in /share/NAME.
echo $$ >"/run/step-$STEP.pid"
exec bash -euo pipefail "/share/$NAME"
