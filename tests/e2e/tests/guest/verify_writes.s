# A boot sector that writes to its disk forever and verifies every write. Linux would be too slow under nested emulation.
#
# Each round fills sectors 1 to 4 with the round's number. Before it overwrites a sector, it checks that the sector has the
# number of the previous round. The number is only in memory, so the check also fails if the machine was restarted. The serial
# port gets a dot for each round, and an exclamation mark after an I/O error or wrong data.

        .code16
        .set BUFFER, 0x8000
        .set SECTORS, 4
        .set WORDS, 128

        .globl _start
_start: xor %ax, %ax
        mov %ax, %ds
        mov %ax, %es
        cld
        mov %dl, drive

round:  movw $1, sector
next:   mov $0x4200, %ax                # Extended read.
        call transfer
        mov number, %eax
        mov $BUFFER, %di
        mov $WORDS, %cx
        repe scasl
        jne fail
        inc %eax
        mov $BUFFER, %di
        mov $WORDS, %cx
        rep stosl
        mov $0x4300, %ax                # Extended write.
        call transfer
        incw sector
        cmpw $SECTORS, sector
        jbe next
        incl number
        mov $'.', %al
        call print
        sti                             # Wait for the timer, so that the machine leaves CPU time to others.
        hlt
        jmp round

transfer:
        mov drive, %dl
        mov $request, %si
        int $0x13
        jc fail
        ret

print:  mov $0x3f8, %dx
        out %al, %dx
        ret

fail:   mov $'!', %al
        call print
halt:   cli
        hlt
        jmp halt

drive:  .byte 0
number: .long 0
request:                                # The disk address packet of the BIOS.
        .word 16, 1, BUFFER, 0
sector: .quad 0

        .org 510
        .word 0xaa55
