# The simulation on fresh seeds.
#
# Fails on a wrong image, a leak or a crash, and if clearly more seeds than usual break another rule.
#   scripts/test seeds [COUNT]     default: 150
count=${1:-150}
case "$count" in
*[!0-9]* | 0*) fail "'$count' is no number of seeds. Write it as 150." ;;
esac
first=$(od -An -N4 -tu4 /dev/urandom | tr -d ' ')
last=$((first + count - 1))
say "seeds $first to $last"
exec sh scripts/simulate "$first-$last" --jobs "$(nproc)" --allow-usual
