# Read the process group ID, which never arrives if the command wasn't started, followed by any
# number of process lists with `id:start time` entries. A full pipe may truncate the last list.
trap '' HUP INT QUIT TERM USR1 USR2 ALRM
read -r group || exit
others=
while read -r line; do others=$line; done
others="$others $line"

# Sets id and started for a process. Its name can contain `) ` and line breaks.
read_stat() {
    stat=
    while read -r line; do stat="$stat$line"; done <"/proc/$1/stat"
    set -- "${stat%% *}" ${stat##*) }
    id=$1 started=${21}
}

# Whether the process `id:start time` still exists. The id alone may have been reused.
exists() {
    read_stat "${1%:*}"
    [ "$id:$started" = "$1" ]
}

# Adds a process and its descendants to `found`, in any session.
walk() {
    read_stat "$1"
    found="$found $1:$started"
    for file in /proc/"$1"/task/*/children; do
        children=
        read -r children <"$file"
        for child in $children; do walk "$child"; done
    done
}

# Search before killing, because a dead process's children cannot be found. Don't suspend them
# during the search, since the kernel sends SIGHUP to a suspended group that becomes orphaned.
found=
walk "$group"
for other in $others; do
    exists "$other" && walk "$id"
done
kill -KILL "-$group"

# The ids differ if there is no /proc, or if it belongs to another PID namespace.
read_stat self
[ "$id" = $$ ] || exit

for process in $found; do
    exists "$process" && kill -KILL "-$id" "$id"
done
