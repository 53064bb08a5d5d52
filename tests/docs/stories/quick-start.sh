skip 'docker compose up --build' 'needs Docker; see tests/scripts/compose'
skip 'docker compose down' 'needs Docker; see tests/scripts/compose'
